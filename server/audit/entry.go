package audit

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"time"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// Level selects which requests are logged.
type Level uint8

// Audit levels. Each includes the requests of the previous one.
const (
	LevelAdmin Level = iota // denied requests, permission changes, and requests that require the operate role
	LevelWrite              // requests that change keys, locks or leases
	LevelAll                // requests that read them
)

var levelNames = []string{"admin", "write", "all"}

// ParseLevel parses a level name. The empty string means LevelAdmin.
func ParseLevel(name string) (Level, error) {
	if name == "" {
		return LevelAdmin, nil
	}
	i := slices.Index(levelNames, name)
	if i < 0 {
		return 0, fmt.Errorf("unknown audit level %q: "+
			"use admin (permission changes, cluster operations, denied requests), write or all", name)
	}
	return Level(i), nil
}

const (
	// maxKeyBytes is the length at which logged keys are truncated.
	maxKeyBytes = 256
	// maxKeysPerLine is the maximum number of keys in a line, unless Entry.AllKeys is set.
	maxKeysPerLine = 16
	// maxDescriptionBytes is the length at which Entry.Description is truncated.
	maxDescriptionBytes = 4 << 10
	// maxLineBytes bounds a line with Entry.AllKeys. A longer line falls back to maxKeysPerLine keys.
	maxLineBytes = 1 << 20
)

// Entry is a line of the log.
type Entry struct {
	Time       time.Time
	User       string
	Credential string // how the user authenticated, such as token:ID
	CallerAddr string

	Call        string // the method
	Op          string // kind of operation, for methods with several
	Keys        []string
	Ranges      [][2]string // half-open ranges: [start, end)
	AllKeys     bool        // write all keys, however many there are
	Description string      // describes a request that has no keys

	Result   string // "ok", or the reason of the error
	Revision uint64
	Duration time.Duration
}

// AddKeys appends keys and ranges to the entry.
func (e *Entry) AddKeys(keys [][]byte, ranges [][2][]byte) {
	for _, key := range keys {
		e.Keys = append(e.Keys, string(key))
	}
	for _, r := range ranges {
		e.Ranges = append(e.Ranges, [2]string{string(r[0]), string(r[1])})
	}
}

// jsonLine is the JSON form of an Entry. Keys that are not valid UTF-8 go into separate, base64-encoded lists.
type jsonLine struct {
	Time         string      `json:"t"`
	Node         string      `json:"node"`
	User         string      `json:"user,omitempty"`
	Credential   string      `json:"cred,omitempty"`
	CallerAddr   string      `json:"from,omitempty"`
	Call         string      `json:"call,omitempty"`
	Op           string      `json:"op,omitempty"`
	Description  string      `json:"what,omitempty"`
	Keys         []string    `json:"keys,omitempty"`
	KeysBase64   []string    `json:"keys_base64,omitempty"`
	Ranges       [][2]string `json:"ranges,omitempty"`
	RangesBase64 [][2]string `json:"ranges_base64,omitempty"`
	KeyCount     int         `json:"n,omitempty"` // total keys and ranges, including omitted ones
	Result       string      `json:"result,omitempty"`
	Rev          uint64      `json:"rev,omitempty"`
	Micros       int64       `json:"us"`
	DroppedLines int         `json:"missing,omitempty"` // lines that were dropped here
}

// timeFormat has millisecond precision and sorts lexicographically.
const timeFormat = "2006-01-02T15:04:05.000Z"

func (e *Entry) encode(node string) []byte {
	line := jsonLine{
		Time:        e.Time.UTC().Format(timeFormat),
		Node:        node,
		User:        truncate(e.User),
		Credential:  truncate(e.Credential),
		CallerAddr:  truncate(e.CallerAddr),
		Call:        truncate(e.Call),
		Op:          e.Op,
		Description: truncateTo(e.Description, maxDescriptionBytes),
		KeyCount:    len(e.Keys) + len(e.Ranges),
		Result:      e.Result,
		Rev:         e.Revision,
		Micros:      e.Duration.Microseconds(),
	}

	keys, ranges := e.Keys, e.Ranges
	if !e.AllKeys {
		keys = keys[:min(len(keys), maxKeysPerLine)]
		ranges = ranges[:min(len(ranges), maxKeysPerLine)]
	}
	for _, key := range keys {
		key = truncate(key)
		if utf8.ValidString(key) {
			line.Keys = append(line.Keys, key)
		} else {
			line.KeysBase64 = append(line.KeysBase64, toBase64(key))
		}
	}
	for _, r := range ranges {
		r = [2]string{truncate(r[0]), truncate(r[1])}
		if utf8.ValidString(r[0]) && utf8.ValidString(r[1]) {
			line.Ranges = append(line.Ranges, r)
		} else {
			line.RangesBase64 = append(line.RangesBase64, [2]string{toBase64(r[0]), toBase64(r[1])})
		}
	}

	data := line.encode()
	if len(data) > maxLineBytes && e.AllKeys {
		shorter := *e
		shorter.AllKeys = false
		return shorter.encode(node)
	}
	return data
}

func (l *jsonLine) encode() []byte {
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(l); err != nil {
		panic(err) // a line contains only strings and numbers
	}
	return escapeUnprintable(b.Bytes())
}

// escapeUnprintable escapes the characters that encoding/json leaves as they are, but that could control a terminal or
// disguise a name, such as U+009B and U+202E. The JSON means the same afterwards.
func escapeUnprintable(line []byte) []byte {
	needsEscape := func(r rune) bool { return r > '~' && !unicode.IsPrint(r) }
	if !bytes.ContainsFunc(line, needsEscape) {
		return line
	}

	var out []byte
	for _, r := range string(line) {
		if !needsEscape(r) {
			out = utf8.AppendRune(out, r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}
	return out
}

func truncate(name string) string { return truncateTo(name, maxKeyBytes) }

// truncateTo truncates name to at most limit bytes. If name is valid UTF-8, it cuts at a character boundary.
func truncateTo(name string, limit int) string {
	if len(name) <= limit {
		return name
	}
	cut := limit
	for utf8.ValidString(name) && !utf8.RuneStart(name[cut]) {
		cut--
	}
	return name[:cut]
}

func toBase64(name string) string { return base64.StdEncoding.EncodeToString([]byte(name)) }
