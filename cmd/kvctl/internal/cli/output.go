package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/bytesize"
	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// Values of --output.
const (
	OutputText  = "text"
	OutputJSON  = "json"
	OutputTable = "table"
)

// Outputs lists the valid values of --output.
var Outputs = []string{OutputText, OutputJSON, OutputTable}

// maxCellWidth is the maximum number of characters of a key or value in a table.
const maxCellWidth = 60

func checkOutput(output string) error {
	if !slices.Contains(Outputs, output) {
		return Usagef("invalid --output %q: must be one of %s", output, strings.Join(Outputs, ", "))
	}
	return nil
}

// PrintJSON writes v on one line.
func (a *App) PrintJSON(v any) error {
	return writeJSON(a.Stdout, v)
}

func writeJSON(w io.Writer, v any) error {
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	return enc.Encode(v)
}

// PrintValue writes a value byte for byte. On a terminal, a newline follows, so that the prompt begins on a new line.
func (a *App) PrintValue(value []byte) error {
	if _, err := a.Stdout.Write(value); err != nil {
		return err
	}
	if a.Terminal {
		return a.Stdout.WriteByte('\n')
	}
	return nil
}

// PrintNotice prints a message to stderr while a command runs.
func (a *App) PrintNotice(text string) { fmt.Fprintln(a.Stderr, "kvctl: "+OneLine(text)) }

// PrintHint prints a message to stderr if stdout is a terminal, so that scripts do not see it.
func (a *App) PrintHint(format string, args ...any) {
	if a.Terminal {
		fmt.Fprintf(a.Stderr, "kvctl: "+format+"\n", args...)
	}
}

// PrintRow prints a result in the format of --output: as JSON, as a table with one row, or as text.
func (a *App) PrintRow(asJSON any, headers []string, cells []any, text string) error {
	switch a.Output {
	case OutputJSON:
		return a.PrintJSON(asJSON)
	case OutputTable:
		t := a.NewTable(headers...)
		t.AddRow(cells...)
		return t.Flush()
	default:
		_, err := fmt.Fprintln(a.Stdout, text)
		return err
	}
}

// FormatCell formats a key or value for a table: printable, on one line, and shortened to maxCellWidth.
func FormatCell(s string) string {
	// Check UTF-8 separately: invalid bytes decode to the replacement character, which is printable.
	if !utf8.ValidString(s) || strings.ContainsFunc(s, func(r rune) bool { return !strconv.IsPrint(r) }) {
		s = strconv.Quote(s)
	}
	if utf8.RuneCountInString(s) > maxCellWidth {
		s = string([]rune(s)[:maxCellWidth-1]) + "…"
	}
	return s
}

// MarshalJSON is json.Marshal without HTML escapes.
func MarshalJSON(v any) ([]byte, error) {
	var b bytes.Buffer
	if err := writeJSON(&b, v); err != nil {
		return nil, err
	}
	return bytes.TrimRight(b.Bytes(), "\n"), nil
}

// KeyField formats a key as a field of a line. Keys with tabs or newlines are quoted.
func KeyField(key string) string { return quoteIfAny(key, "\t\n\r") }

// KeyList formats keys for one line, separated by spaces. Keys with tabs, newlines or invalid UTF-8 are quoted.
func KeyList(keys []string) string {
	fields := make([]string, len(keys))
	for i, key := range keys {
		fields[i] = KeyField(jsonapi.PrintableName(key))
	}
	return strings.Join(fields, " ")
}

// ValueField formats a value as the last field of a line. Values with newlines are quoted.
func ValueField(value []byte) string { return quoteIfAny(string(value), "\n\r") }

func quoteIfAny(s, chars string) string {
	if strings.ContainsAny(s, chars) {
		return strconv.Quote(s)
	}
	return s
}

// WriteNewFile creates a file with the content from write, and returns its size. It fails if the file exists. If write
// fails, it deletes the file.
func WriteNewFile(name string, write func(*os.File) error) (size int64, err error) {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600) //nolint:gosec // the user names it
	if errors.Is(err, fs.ErrExist) {
		return 0, Usagef("%s already exists: choose another file name", name)
	}
	if err != nil {
		return 0, err
	}

	err = write(f)
	size, sizeErr := f.Seek(0, io.SeekEnd)
	err = errors.Join(err, sizeErr, fsync.SyncIfSupported(f), f.Close())
	if err != nil {
		_ = os.Remove(name) // an incomplete file is useless
		return 0, err
	}
	return size, nil
}

// TimeFormat is the format of times in the output of backup commands. --as-of accepts it.
const TimeFormat = "2006-01-02T15:04:05.000Z07:00"

// ShortDurationText formats a duration in its largest unit, such as 3m.
func ShortDurationText(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%ds", int(d.Seconds()))
	case d < time.Hour:
		return fmt.Sprintf("%dm", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%dh", int(d.Hours()))
	default:
		return fmt.Sprintf("%dd", int(d.Hours()/24))
	}
}

// KeysPerPage is the number of keys per request when a range is limited, and per block of a table.
const KeysPerPage = 1000

// OrDash returns s, or a dash for an empty cell of a table.
func OrDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// CountText formats a count of a regular noun, such as "1 key" or "2 keys".
func CountText[N int | int64 | uint32 | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// BytesText formats a size, such as 1.4 GiB.
func BytesText(n uint64) string { return bytesize.Format(n) }
