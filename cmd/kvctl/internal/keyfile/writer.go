package keyfile

import (
	"bufio"
	"encoding/base64"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client/archive/line"
)

// Writer writes a file that Open can read.
type Writer struct {
	compress io.WriteCloser
	out      *bufio.Writer
	table    *csv.Writer // nil: JSON lines
}

// NewWriter returns a writer for the format given by the extension of name: .jsonl or .csv, followed by .gz or .zst for a
// compressed file. If the name has no such extension, format is used.
func NewWriter(w io.Writer, name, format string) (*Writer, error) {
	compress, plain, err := newCompressor(w, strings.ToLower(name))
	if err != nil {
		return nil, err
	}
	for _, ext := range []string{JSONLines, CSV} {
		if format == "" && strings.HasSuffix(plain, "."+ext) {
			format = ext
		}
	}

	writer := &Writer{compress: compress, out: bufio.NewWriterSize(compress, 64<<10)}
	switch format {
	case JSONLines:
	case CSV:
		writer.table = csv.NewWriter(writer.out)
		err = writer.table.Write(columns)
	default:
		err = fmt.Errorf("%s: cannot infer the format: use a .jsonl or .csv extension (plus .gz or .zst to compress), or pass --format", name)
	}
	return writer, err
}

// Add writes a key.
func (w *Writer) Add(l *line.KeyVersion) error {
	if w.table == nil {
		_, err := w.out.Write(line.Encode(l))
		return err
	}
	row, encoded := [3]string{l.Key, string(l.Value)}, []string(nil)
	for i, cell := range row[:2] {
		// Encode what CSV readers would change: they replace \r\n by \n, and drop a byte-order mark at the beginning.
		if !utf8.ValidString(cell) || strings.ContainsAny(cell, "\r\x00\ufeff") {
			row[i] = base64.StdEncoding.EncodeToString([]byte(cell))
			encoded = append(encoded, columns[i])
		}
	}
	row[2] = strings.Join(encoded, " ")
	return w.table.Write(row[:])
}

// Close flushes all data. It does not close the underlying writer.
func (w *Writer) Close() error {
	if w.table != nil {
		w.table.Flush()
		if err := w.table.Error(); err != nil {
			return err
		}
	}
	return errors.Join(w.out.Flush(), w.compress.Close())
}
