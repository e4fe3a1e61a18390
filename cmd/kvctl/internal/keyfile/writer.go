package keyfile

import (
	"bufio"
	"encoding/base64"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/archive/line"
)

// Writer writes a file that Open can read.
type Writer struct {
	compress io.WriteCloser
	out      *bufio.Writer
	table    *csv.Writer // nil when writing JSON lines
	header   []string    // columns of table
	began    bool        // the header is written
}

// NewWriter returns a Writer for format. If format is empty, it is inferred from the .jsonl or .csv extension of name. A
// further .gz or .zst extension enables compression.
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
		writer.header = columns[:expiresColumn]
	default:
		err = fmt.Errorf("%s: cannot infer the format: use a .jsonl or .csv extension (plus .gz or .zst to compress), or pass --format", name)
	}
	return writer, err
}

// NeedsTTLColumn reports whether AddTTLColumn must be called before any key with a TTL can be written.
func (w *Writer) NeedsTTLColumn() bool { return w.table != nil && len(w.header) <= expiresColumn }

// AddTTLColumn adds the CSV column for TTLs, which readers of files without TTLs do not expect. Call it before Add.
func (w *Writer) AddTTLColumn() { w.header = columns }

// begin writes the CSV header, unless it is written.
func (w *Writer) begin() error {
	if w.began {
		return nil
	}
	w.began = true
	return w.table.Write(w.header)
}

// Add writes a key.
func (w *Writer) Add(l *line.KeyVersion) error {
	if w.table == nil {
		_, err := w.out.Write(line.Encode(l))
		return err
	}

	if l.Expiry != nil && w.NeedsTTLColumn() {
		return fmt.Errorf("%.60q got a TTL after the export began: rerun the export", l.Key)
	}
	if err := w.begin(); err != nil {
		return err
	}

	row := [columnCount]string{l.Key, string(l.Value)}
	if l.Expiry != nil {
		row[expiresColumn] = line.FormatExpiry(l.Expiry.At)
	}
	var encoded []string
	for i, cell := range row[:base64Column] {
		// Encode cells that CSV readers would alter: they convert \r\n to \n and drop a leading byte-order mark.
		if !utf8.ValidString(cell) || strings.ContainsAny(cell, "\r\x00\ufeff") || isFormula(cell) {
			row[i] = base64.StdEncoding.EncodeToString([]byte(cell))
			encoded = append(encoded, columns[i])
		}
	}
	row[base64Column] = strings.Join(encoded, " ")
	return w.table.Write(row[:len(w.header)])
}

var (
	// formulaRE matches a cell that a spreadsheet would evaluate. In many countries, semicolons separate cells. A
	// spreadsheet then ignores the quote after a comma, so a newline within the value begins a cell too.
	formulaRE = regexp.MustCompile(`^\s*[=@+-]|[;\t\n]\s*"?[=@+-]`)
	numberRE  = regexp.MustCompile(`^[+-]\d+(\.\d+)?([eE][+-]?\d+)?$`)
)

// isFormula reports whether a spreadsheet might run a cell as a formula. Signed numbers are harmless and stay readable.
func isFormula(cell string) bool {
	return strings.ContainsAny(cell, "=@+-") && formulaRE.MatchString(cell) && !numberRE.MatchString(cell)
}

// Close flushes all data. It does not close the underlying writer.
func (w *Writer) Close() error {
	if w.table != nil {
		if err := w.begin(); err != nil {
			return err
		}
		w.table.Flush()
		if err := w.table.Error(); err != nil {
			return err
		}
	}
	return errors.Join(w.out.Flush(), w.compress.Close())
}
