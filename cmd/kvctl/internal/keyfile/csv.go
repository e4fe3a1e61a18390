package keyfile

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"
)

// columns are the columns of a CSV file. The column base64 lists which of the other two are encoded in base64.
var columns = []string{"key", "value", "base64"}

// maxTitleRows is how many rows of a spreadsheet may precede the header.
const maxTitleRows = 5

// readCSV reads rows with a key and a value. The columns are found by their names.
func (f *File) readCSV(t *textReader, yield func(Entry) bool) error {
	if head, _ := t.Peek(4 << 10); hasMacLineEnds(head) {
		return errors.New(`bare carriage return line endings are not supported: save the file as "CSV UTF-8", or with LF or CRLF line endings`)
	}

	comma, skipped := detectSeparator(t)
	r := rowReader{csv.NewReader(t.Reader), t, skipped}
	r.Comma = comma
	r.FieldsPerRecord = -1
	r.ReuseRecord = true
	indexes, header, err := f.readHeader(r)
	if err != nil {
		return err
	}

	width := len(header)
	paddedHeader := isPadded(header[indexes[0]]) || isPadded(header[indexes[1]])
	exportHeader, warned := slices.Equal(header, columns), false
	for keys := 0; ; {
		row, err := r.Read()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if isEmptyRow(row) {
			continue
		}

		n, _ := r.FieldPos(0)
		n += skipped
		if len(row) > width && !isEmptyRow(row[width:]) {
			return fmt.Errorf("line %d has more fields than the header: quote values that contain %q", n, string(comma))
		}
		e, err := indexes.parseEntry(row)
		if keys == 0 && err == nil && f.options.Format == "" {
			err = indexes.rejectEncodedHeader(row)
		}

		exported := exportHeader && r.looksExported(row) // then its spaces are data
		if err == nil && !exported && !warned {
			name, cell := indexes.firstPadded(row)
			switch {
			case name == "":
			case paddedHeader:
				err = fmt.Errorf("the %s %.40q is padded with spaces, as is the header: remove the padding from all lines, "+
					"or only from the header if the spaces are data", name, cell)
			default:
				f.addNote("line %d: the %s %.40q has leading or trailing spaces, which are preserved on all lines", n, name, cell)
				warned = true
			}
		}

		if err == nil && r.atEnd() {
			err = f.checkLastRow(indexes, row, width, t.lines.unterminated)
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", n, err)
		}

		keys++
		e.Line = n
		if !yield(e) {
			return errStopped
		}
	}
}

// firstPadded returns the column name and the content of the key or value if it is padded, or else empty strings.
func (p columnIndexes) firstPadded(row []string) (name, cell string) {
	for i, name := range columns[:2] {
		if isPadded(row[p[i]]) {
			return name, row[p[i]]
		}
	}
	return "", ""
}

// isPadded reports whether a cell begins or ends with a space. Line ends do not count: they occur only within quotes.
func isPadded(cell string) bool {
	return cell != strings.TrimFunc(cell, func(r rune) bool { return unicode.IsSpace(r) && r != '\n' && r != '\r' })
}

// rejectEncodedHeader rejects a first row in which key and value are most likely both base64, as in the output of
// etcdctl processed by jq.
func (p columnIndexes) rejectEncodedHeader(row []string) error {
	key, value := row[p[0]], row[p[1]]
	if _, err := decodeBase64(columns[1], value); err != nil || value == "" || p[2] >= 0 || !looksLikeBase64(key) {
		return nil //nolint:nilerr // etcdctl would have encoded the value
	}
	return fmt.Errorf("the key %.60q could be plain text or base64: for plain text, pass --format %s; for base64, add a column named base64 containing %q",
		key, CSV, "key value")
}

// checkLastRow returns an error if the last row may be truncated. unterminated means that it has no line end, which many
// programs omit.
func (f *File) checkLastRow(indexes columnIndexes, row []string, width int, unterminated bool) error {
	completeCells, encodedColumns := len(row), ""
	if unterminated {
		completeCells--
	}
	if indexes[2] >= 0 && indexes[2] < len(row) {
		encodedColumns = row[indexes[2]]
	}

	for i, name := range columns[:2] {
		cell := row[indexes[i]]
		_, err := decodeBase64(name, cell)
		switch {
		case unterminated && len(row) < width:
			return errors.New("the file is truncated")
		case indexes[2] >= completeCells && cell != "" && err == nil && !slices.Contains(strings.Fields(encodedColumns), name):
			return fmt.Errorf("the file may be truncated: cannot tell whether the %s %.40q is base64; if the file is complete, append an empty line", name, cell)
		case indexes[i] == completeCells:
			f.addNote("no newline at end of file: the %s %.40q may be truncated", name, cell)
		}
	}
	return nil
}

// rowReader reads the rows after some skipped lines.
type rowReader struct {
	*csv.Reader
	text    *textReader
	skipped int
}

// atEnd reports whether the last row was read.
func (r rowReader) atEnd() bool {
	_, err := r.text.Peek(1)
	return errors.Is(err, io.EOF)
}

func (r rowReader) Read() ([]string, error) {
	row, err := r.Reader.Read()
	if parseErr := new(csv.ParseError); errors.As(err, &parseErr) {
		err = fmt.Errorf("line %d, column %d: %w", r.skipped+parseErr.Line, parseErr.Column, parseErr.Err)
		switch {
		case errors.Is(parseErr.Err, csv.ErrBareQuote):
			err = fmt.Errorf("%w: remove any spaces before the opening quote, or quote the entire field and double the quotes inside it", err)
		case r.atEnd():
			err = fmt.Errorf("line %d: a quote is missing or the file is truncated: %w", r.skipped+parseErr.StartLine, parseErr.Err)
		}
	}
	return row, err
}

// looksExported reports whether Writer could have written the row that was just read. Writer writes all columns, and quotes
// a cell that begins with a space.
func (r rowReader) looksExported(row []string) bool {
	if len(row) != len(columns) {
		return false
	}
	for i, cell := range row[:2] {
		line, start := r.FieldPos(i)
		nextLine, nextStart := r.FieldPos(i + 1)
		quoted := nextLine > line || nextStart-start > len(cell)+1
		if !quoted && cell != strings.TrimLeftFunc(cell, unicode.IsSpace) {
			return false
		}
	}
	return true
}

// hasMacLineEnds reports whether lines end with a carriage return only, as in the format "CSV (Macintosh)" of spreadsheets.
func hasMacLineEnds(text []byte) bool {
	end := bytes.IndexByte(text, '\r')
	return end >= 0 && end < len(text)-1 && bytes.IndexByte(text, '\n') < 0
}

func isEmptyRow(row []string) bool {
	return !slices.ContainsFunc(row, func(cell string) bool { return strings.TrimSpace(cell) != "" })
}

// detectSeparator returns the separator. Spreadsheets in many countries write semicolons, and some write a first line
// "sep=;", which is skipped.
func detectSeparator(t *textReader) (c rune, skipped int) {
	head, _ := t.Peek(4 << 10)
	if separator, ok := strings.CutPrefix(string(head), "sep="); ok && separator != "" {
		_, _ = t.ReadString('\n') // it was in head
		return rune(separator[0]), 1
	}
	for line := range strings.Lines(string(head)) {
		for _, c := range ",;\t|" {
			names := strings.Split(strings.ToLower(strings.ReplaceAll(line, `"`, "")), string(c))
			if slices.ContainsFunc(names, func(name string) bool { return strings.TrimSpace(name) == columns[0] }) && len(names) > 1 {
				return c, 0
			}
		}
	}
	return ',', 0
}

// columnIndexes are the positions of the columns key, value and base64; -1: the column is missing.
type columnIndexes [3]int

// readHeader finds the header row, and returns the positions of the columns and the cells of that row.
func (f *File) readHeader(r rowReader) (indexes columnIndexes, header []string, err error) {
	first := ""
	for range maxTitleRows {
		row, err := r.Read()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return columnIndexes{}, nil, err
		}
		if first == "" {
			first = strings.Join(row, string(r.Comma))
		}

		for i, name := range columns {
			indexes[i] = slices.IndexFunc(row, func(cell string) bool { return strings.EqualFold(strings.TrimSpace(cell), name) })
		}
		if indexes[0] < 0 || indexes[1] < 0 {
			continue
		}

		for i, cell := range row {
			if strings.TrimSpace(cell) != "" && !slices.Contains(indexes[:], i) {
				f.addNote("ignoring column %q", cell)
			}
		}
		if r.atEnd() && r.text.lines.unterminated {
			return columnIndexes{}, nil, errors.New("the file is truncated in the header row")
		}
		return indexes, slices.Clone(row), nil
	}
	return columnIndexes{}, nil, fmt.Errorf("line 1 is %.60q: expected a header row with key and value columns", first)
}

func (p columnIndexes) parseEntry(row []string) (Entry, error) {
	cells := make([]string, len(p))
	for i, column := range p {
		switch {
		case column >= 0 && column < len(row):
			cells[i] = row[column]
		case i < 2: // spreadsheets omit empty cells at the end, but key and value must exist
			return Entry{}, fmt.Errorf("the row has fewer fields than the header: the %s is missing", columns[i])
		}
	}

	encoded := strings.Fields(cells[2])
	for i := range 2 {
		if !slices.Contains(encoded, columns[i]) {
			continue
		}
		data, err := decodeBase64(columns[i], cells[i])
		if err != nil {
			return Entry{}, fmt.Errorf("%w, but the base64 column marks it as encoded", err)
		}
		cells[i] = string(data)
	}

	for _, name := range encoded {
		if !slices.Contains(columns[:2], name) {
			return Entry{}, fmt.Errorf("invalid base64 column %q: must list key, value, both or neither", cells[2])
		}
	}
	if cells[0] == "" {
		return Entry{}, errors.New("the key is empty")
	}
	return Entry{Key: cells[0], Value: []byte(cells[1])}, nil
}
