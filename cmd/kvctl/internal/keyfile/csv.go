package keyfile

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// A CSV file has a header and one row per key. In this example, the second value is binary:
//
//	key,value,base64
//	greeting,hello,
//	blob,AAEC,value
//
// Files also come from spreadsheets and editors, so the reader tolerates other separators, title rows, and reordered or extra
// columns. Most of the checks below catch valid CSV that would silently import the wrong bytes:
//
//   - Spaces that align the columns would become part of the keys and values (checkPadding).
//   - Without a base64 column, encoded keys would be taken literally (rejectUnmarkedBase64).
//   - If the example were truncated after "AAEC,", its last value would be read as text (checkLastRow).

// columns names the columns of a CSV file. The base64 column lists which of the other two are base64-encoded. The last
// one exists only if there are TTLs. The reader also accepts other names for it: see expiryFormats.
var columns = []string{"key", "value", "base64", "ttl_expires"}

// Indexes into columns and columnIndexes.
const (
	keyColumn = iota
	valueColumn
	base64Column
	expiresColumn
	columnCount
)

// maxTitleRows is how many rows are searched for the header, which spreadsheets may precede with titles.
const maxTitleRows = 5

// readCSV yields an entry for each row. It locates the columns by their names in the header.
func (f *File) readCSV(t *textReader, yield func(Entry) bool) error {
	if head, _ := t.Peek(4 << 10); hasMacLineEnds(head) {
		return errors.New(`bare carriage return line endings are not supported: save the file as "CSV UTF-8", or with LF or CRLF line endings`)
	}

	comma, skipped := detectSeparator(t)
	r := rowReader{Reader: csv.NewReader(t.Reader), text: t, skipped: skipped}
	r.Comma = comma
	r.FieldsPerRecord = -1 // rows may vary in length
	r.ReuseRecord = true
	indexes, header, err := readHeader(r)
	if err != nil {
		return err
	}

	expiry, err := findExpiryColumn(header)
	if err != nil {
		return err
	}
	indexes[expiresColumn] = expiry.index
	for i, cell := range header {
		if strings.TrimSpace(cell) != "" && !slices.Contains(indexes[:], i) {
			return fmt.Errorf("the column %.40q cannot be imported: remove it, or clear its name in the header to skip it", cell)
		}
	}

	parser := rowParser{
		file:         f,
		reader:       r,
		indexes:      indexes,
		expiry:       expiry,
		width:        len(header),
		paddedHeader: isPadded(header[indexes[keyColumn]]) || isPadded(header[indexes[valueColumn]]),
		exportHeader: slices.Equal(header, columns) || slices.Equal(header, columns[:expiresColumn]),
	}
	for {
		row, err := r.Read()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		// An exported key may consist of whitespace.
		hasExportedKey := parser.exportHeader && r.looksExported(row) && row[keyColumn] != ""
		if isEmptyRow(row) && !hasExportedKey {
			continue
		}

		lineNumber, _ := r.FieldPos(0)
		lineNumber += skipped
		if len(row) > parser.width && !isEmptyRow(row[parser.width:]) {
			return fmt.Errorf("line %d has more fields than the header: quote values that contain %q", lineNumber, string(comma))
		}
		entry, err := parser.parse(row, lineNumber)
		if err != nil {
			return fmt.Errorf("line %d: %w", lineNumber, err)
		}

		entry.Line = lineNumber
		if !yield(entry) {
			return errStopped
		}
	}
}

// rowParser converts and checks the rows that follow the header.
type rowParser struct {
	file         *File
	reader       rowReader
	indexes      columnIndexes
	expiry       expiryColumn
	width        int  // number of cells in the header
	paddedHeader bool // the header has spaces around "key" or "value"
	exportHeader bool // the header is the one that Writer writes

	keys            int // rows parsed so far
	warnedOfPadding bool
}

// parse converts the row that was just read.
func (p *rowParser) parse(row []string, lineNumber int) (Entry, error) {
	entry, err := p.indexes.parseEntry(row)
	if err != nil {
		return Entry{}, err
	}
	entry.Expires, err = p.expiry.read(row)
	if err != nil {
		return Entry{}, err
	}

	if p.keys == 0 && p.file.options.Format == "" {
		if err := p.indexes.rejectUnmarkedBase64(row); err != nil {
			return Entry{}, err
		}
	}
	if err := p.checkPadding(row, lineNumber); err != nil {
		return Entry{}, err
	}
	if p.reader.atEnd() {
		if err := p.file.checkLastRow(p.indexes, row, p.width, p.reader.text.lines.unterminated); err != nil {
			return Entry{}, err
		}
	}

	p.keys++
	return entry, nil
}

// checkPadding rejects a padded key or value if the header is padded too. Otherwise it adds a note, once per file.
func (p *rowParser) checkPadding(row []string, lineNumber int) error {
	// In a row written by Writer, leading and trailing spaces are data.
	exported := p.exportHeader && p.reader.looksExported(row)
	if exported || p.warnedOfPadding {
		return nil
	}
	name, cell := p.indexes.firstPadded(row)
	if name == "" {
		return nil
	}

	if p.paddedHeader {
		return fmt.Errorf("the %s %.40q is padded with spaces, as is the header: remove the padding from all lines, "+
			"or only from the header if the spaces are data", name, cell)
	}
	p.file.addNote("line %d: the %s %.40q has leading or trailing spaces, which are preserved on all lines", lineNumber, name, cell)
	p.warnedOfPadding = true
	return nil
}

// firstPadded returns the column name and content of the first padded key or value cell, or empty strings if neither is
// padded.
func (p columnIndexes) firstPadded(row []string) (name, cell string) {
	for i, name := range columns[:base64Column] {
		if isPadded(row[p[i]]) {
			return name, row[p[i]]
		}
	}
	return "", ""
}

// isPadded reports whether a cell begins or ends with whitespace. It ignores newlines, which only occur within quotes.
func isPadded(cell string) bool {
	isPadding := func(r rune) bool { return unicode.IsSpace(r) && r != '\n' && r != '\r' }
	return cell != strings.TrimFunc(cell, isPadding)
}

// rejectUnmarkedBase64 rejects a first row in which key and value are most likely both base64, as in the output of
// etcdctl processed by jq.
func (p columnIndexes) rejectUnmarkedBase64(row []string) error {
	key, value := row[p[keyColumn]], row[p[valueColumn]]
	_, err := decodeBase64(columns[valueColumn], value)
	valueIsBase64 := err == nil && value != ""
	hasBase64Column := p[base64Column] >= 0
	if !valueIsBase64 || hasBase64Column || !looksLikeBase64(key) {
		return nil
	}
	return fmt.Errorf("the key %.60q could be plain text or base64: for plain text, pass --format %s; for base64, add a column named base64 containing %q",
		key, CSV, "key value")
}

// checkLastRow returns an error if the last row may be truncated. unterminated means that the row lacks a trailing
// newline, which many tools omit.
func (f *File) checkLastRow(indexes columnIndexes, row []string, width int, unterminated bool) error {
	completeCells := len(row)
	encodedColumns := ""
	if unterminated {
		completeCells--
	}
	if indexes[base64Column] >= 0 && indexes[base64Column] < len(row) {
		encodedColumns = row[indexes[base64Column]]
	}

	for i, name := range columns[:base64Column] {
		cell := row[indexes[i]]
		_, err := decodeBase64(name, cell)
		maybeBase64 := cell != "" && err == nil
		markerMayBeLost := indexes[base64Column] >= completeCells
		switch {
		case unterminated && len(row) < width:
			return errors.New("the file is truncated")
		case markerMayBeLost && maybeBase64 && !slices.Contains(strings.Fields(encodedColumns), name):
			return fmt.Errorf("the file may be truncated: cannot tell whether the %s %.40q is base64; if the file is complete, append an empty line",
				name, cell)
		case indexes[i] == completeCells:
			f.addNote("no newline at end of file: the %s %.40q may be truncated", name, cell)
		}
	}

	if indexes[expiresColumn] != completeCells || !unterminated {
		return nil
	}
	if strings.TrimSpace(row[completeCells]) == "" {
		return errors.New("the file may be truncated: cannot tell whether the last key has a TTL; if the file is complete, append an empty line")
	}
	f.addNote("no newline at end of file: the TTL %.40q may be truncated", row[completeCells])
	return nil
}

// rowReader is a csv.Reader whose errors account for the lines skipped before it started.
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
	if len(row) != expiresColumn && len(row) != columnCount {
		return false
	}
	for i, cell := range row[:base64Column] {
		thisLine, start := r.FieldPos(i)
		nextLine, nextStart := r.FieldPos(i + 1)
		quoted := nextLine > thisLine || nextStart-start > len(cell)+1
		if !quoted && cell != strings.TrimLeftFunc(cell, unicode.IsSpace) {
			return false
		}
	}
	return true
}

// hasMacLineEnds reports whether lines end in a bare carriage return, as in the "CSV (Macintosh)" spreadsheet format.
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
		_, _ = t.ReadString('\n') // skip the "sep=" line
		return rune(separator[0]), 1
	}

	for row := range strings.Lines(string(head)) {
		for _, c := range ",;\t|" {
			unquoted := strings.ReplaceAll(row, `"`, "")
			names := strings.Split(strings.ToLower(unquoted), string(c))
			hasKeyColumn := slices.ContainsFunc(names, func(name string) bool {
				return strings.TrimSpace(name) == columns[keyColumn]
			})
			if hasKeyColumn && len(names) > 1 {
				return c, 0
			}
		}
	}
	return ',', 0
}

// columnIndexes holds the positions of the columns, or -1 for a missing column.
type columnIndexes [columnCount]int

// headerRE matches a line with a cell named key, however it is quoted.
var headerRE = regexp.MustCompile(`(?im)(^|[,;\t|])[ "]*key[ "]*([,;\t|]|\r?$)`)

// readHeader finds the header row, and returns the positions of the columns and the cells of that row.
func readHeader(r rowReader) (indexes columnIndexes, header []string, err error) {
	head, _ := r.text.Peek(4 << 10)
	first, _, _ := strings.Cut(strings.TrimLeft(string(head), "\r\n"), "\n")
	mayHaveHeader := headerRE.Match(head)

	for range maxTitleRows {
		row, err := r.Read()
		if errors.Is(err, io.EOF) {
			break
		}
		// A file without a header is probably not CSV, and advice on quoting would mislead.
		isSyntaxError := errors.Is(err, csv.ErrBareQuote) || errors.Is(err, csv.ErrQuote)
		if isSyntaxError && !mayHaveHeader {
			break
		}
		if err != nil {
			return columnIndexes{}, nil, err
		}

		for i, name := range columns {
			indexes[i] = slices.IndexFunc(row, func(cell string) bool {
				return strings.EqualFold(strings.TrimSpace(cell), name)
			})
		}
		if indexes[keyColumn] < 0 || indexes[valueColumn] < 0 {
			continue
		}

		if r.atEnd() && r.text.lines.unterminated {
			return columnIndexes{}, nil, errors.New("the file is truncated in the header row")
		}
		return indexes, slices.Clone(row), nil
	}
	return columnIndexes{}, nil, fmt.Errorf("line 1 is %.60q: expected a header row with key and value columns; "+
		"the supported formats are CSV, JSON Lines, Consul exports, etcd snapshots and the output of 'etcdctl get -w json'",
		strings.TrimSuffix(first, "\r"))
}

func (p columnIndexes) parseEntry(row []string) (Entry, error) {
	cells := make([]string, len(p))
	for i, column := range p {
		switch {
		case column >= 0 && column < len(row):
			cells[i] = row[column]
		case i < base64Column:
			// Spreadsheets omit trailing empty cells, but the key and value are required.
			return Entry{}, fmt.Errorf("the row has fewer fields than the header: the %s is missing", columns[i])
		}
	}

	encoded := strings.Fields(cells[base64Column])
	for i := range columns[:base64Column] {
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
		if !slices.Contains(columns[:base64Column], name) {
			return Entry{}, fmt.Errorf("invalid base64 column %q: must list key, value, both or neither", cells[base64Column])
		}
	}
	if cells[keyColumn] == "" {
		return Entry{}, errors.New("the key is empty")
	}

	return Entry{Key: cells[keyColumn], Value: []byte(cells[valueColumn])}, nil
}
