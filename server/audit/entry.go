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

// Level says which calls get a line.
type Level uint8

// Audit levels. Each includes the requests of the previous one.
const (
	LevelAdmin Level = iota // denied requests, permission changes, and requests that require the operate role
	LevelWrite              // requests that change keys, locks or leases
	LevelAll                // calls that read them
)

var levelNames = []string{"admin", "write", "all"}

// ParseLevel returns the level with a name; "" is LevelAdmin.
func ParseLevel(name string) (Level, error) {
	i := slices.Index(levelNames, name)
	if i < 0 && name != "" {
		return 0, fmt.Errorf("unknown audit level %q: use admin (permission changes, cluster operations, denied requests), write or all", name)
	}
	return Level(max(i, 0)), nil
}

const (
	// maxKeyBytes is the length to which a key in a line is cut.
	maxKeyBytes = 256
	// maxKeysPerLine is how many keys a line has at most, unless Entry.AllKeys is set.
	maxKeysPerLine = 16
	// maxDescriptionBytes is the length to which Entry.Description is cut.
	maxDescriptionBytes = 4 << 10
	// maxLineBytes bounds a line with all keys. If it would be longer, it only has maxKeysPerLine of them.
	maxLineBytes = 1 << 20
)

// Entry is a line of the log.
type Entry struct {
	Time       time.Time
	User       string
	Credential string // how the user has logged in, in the form token:ID
	CallerAddr string

	Call        string // the method
	Op          string // kind of operation, for methods with several
	Keys        []string
	Ranges      [][2]string // first key, and first key after the range
	AllKeys     bool        // write all keys, however many there are
	Description string      // describes a request that has no keys

	Result   string // "ok", or the reason of the error
	Revision uint64
	Duration time.Duration
}

func (e *Entry) AddKeys(keys [][]byte, ranges [][2][]byte) {
	for _, key := range keys {
		e.Keys = append(e.Keys, string(key))
	}
	for _, r := range ranges {
		e.Ranges = append(e.Ranges, [2]string{string(r[0]), string(r[1])})
	}
}

// jsonLine is an entry in JSON. Names that are not valid UTF-8 are in lists of their own, in base64.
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
	KeyCount     int         `json:"n,omitempty"` // number of keys and ranges, including those that are not in the line
	Result       string      `json:"result,omitempty"`
	Rev          uint64      `json:"rev,omitempty"`
	Micros       int64       `json:"us"`
	DroppedLines int         `json:"missing,omitempty"` // lines that were dropped here
}

// timeFormat has milliseconds, and sorts as text.
const timeFormat = "2006-01-02T15:04:05.000Z"

func (e *Entry) encode(node string) []byte {
	l := jsonLine{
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
		keys, ranges = keys[:min(len(keys), maxKeysPerLine)], ranges[:min(len(ranges), maxKeysPerLine)]
	}
	for _, key := range keys {
		key = truncate(key)
		if utf8.ValidString(key) {
			l.Keys = append(l.Keys, key)
		} else {
			l.KeysBase64 = append(l.KeysBase64, toBase64(key))
		}
	}
	for _, r := range ranges {
		r = [2]string{truncate(r[0]), truncate(r[1])}
		if utf8.ValidString(r[0]) && utf8.ValidString(r[1]) {
			l.Ranges = append(l.Ranges, r)
		} else {
			l.RangesBase64 = append(l.RangesBase64, [2]string{toBase64(r[0]), toBase64(r[1])})
		}
	}

	data := l.encode()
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
		panic(err) // cannot happen: a line has only texts and numbers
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

// truncateTo cuts a name. If the name is valid UTF-8, it does not cut within a character.
func truncateTo(name string, max int) string {
	if len(name) <= max {
		return name
	}
	cut := max
	for utf8.ValidString(name) && !utf8.RuneStart(name[cut]) {
		cut--
	}
	return name[:cut]
}

func toBase64(name string) string { return base64.StdEncoding.EncodeToString([]byte(name)) }
