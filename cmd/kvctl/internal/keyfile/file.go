package keyfile

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// File formats.
const (
	JSONLines = "jsonl"
	CSV       = "csv"
	Consul    = "consul"
	Etcd      = "etcd"
)

// Formats are the formats that Open accepts.
var Formats = []string{JSONLines, CSV, Consul, Etcd}

// Entry is a key-value pair read from a file.
type Entry struct {
	Key      string
	Value    []byte
	Flags    uint64    // flags of a Consul key
	HasFlags bool      // distinguishes zero flags from absent flags
	Leased   bool      // the key was attached to a lease that is a session, or whose expiry is not in the file
	IsLock   bool      // the key holds or awaits a lock; see archive.IsLockKey
	Expires  time.Time // when the key's TTL elapses, or zero if it has none
	Replaces bool      // a restore found the key in the cluster
	Line     int       // line number, or 0 for binary files
}

// Options describe a file whose content is ambiguous.
type Options struct {
	Format  string // one of Formats, or empty to detect the format
	Charset string // code page of a text that is neither UTF-8 nor UTF-16 with a byte-order mark
}

// File is an open file of keys.
type File struct {
	name      string
	options   Options
	pipe      io.Reader // set if the file can be read only once, like a pipe
	path      string    // set for a regular file
	size      int64
	readBytes atomic.Int64
	notes     []string
}

// Open opens a file. The name "-" is stdin.
func Open(name string, stdin io.Reader, opts Options) (*File, error) {
	if opts.Format != "" && !slices.Contains(Formats, opts.Format) {
		return nil, fmt.Errorf("invalid format %q: must be one of %s", opts.Format, strings.Join(Formats, ", "))
	}
	if _, err := decoderForCharset(opts.Charset); err != nil {
		return nil, err
	}

	if name == "-" {
		return &File{name: "stdin", options: opts, pipe: stdin}, nil
	}
	info, err := os.Stat(name)
	if err != nil {
		return nil, err
	}
	if info.IsDir() {
		return nil, fmt.Errorf("%s is a directory: specify a file", name)
	}
	if !info.Mode().IsRegular() {
		f, err := os.Open(name) //nolint:gosec // the user names it
		return &File{name: name, options: opts, pipe: f}, err
	}
	return &File{
		name:    name,
		options: opts,
		path:    name,
		size:    info.Size(),
	}, nil
}

// WrapPipe replaces the reader of a file that is not a regular one.
func (f *File) WrapPipe(wrap func(io.Reader) io.Reader) {
	if f.pipe != nil {
		f.pipe = wrap(f.pipe)
	}
}

// Rereadable reports whether Entries can be called more than once.
func (f *File) Rereadable() bool { return f.path != "" }

// Progress returns how many bytes Entries has read, and the size of the file, or 0 if it is unknown. It is safe for
// concurrent use.
func (f *File) Progress() (read, size int64) { return f.readBytes.Load(), f.size }

// Notes returns warnings from the last call to Entries, such as about skipped content.
func (f *File) Notes() []string { return f.notes }

func (f *File) addNote(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(f.notes, text) {
		f.notes = append(f.notes, text)
	}
}

// Entries yields the keys in file order. Iteration stops after the first error.
func (f *File) Entries() iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		f.notes = nil
		f.readBytes.Store(0)
		err := f.readEntries(func(e Entry) bool { return yield(e, nil) })
		if err != nil && !errors.Is(err, errStopped) {
			yield(Entry{}, fmt.Errorf("%s: %w", f.name, err))
		}
	}
}

// errStopped is returned if the caller stops the iteration.
var errStopped = errors.New("stopped")

func (f *File) readEntries(yield func(Entry) bool) error {
	source := f.pipe
	if f.path != "" {
		file, err := os.Open(f.path)
		if err != nil {
			return err
		}
		defer file.Close()
		source = file
	}

	raw := bufio.NewReaderSize(&countingReader{from: source, n: &f.readBytes}, 64<<10)
	if isEtcd(raw) {
		if f.path == "" {
			return errors.New("an etcd snapshot must be read from a file, not a pipe")
		}
		return f.readEtcdSnapshot(yield)
	}

	plain, err := decompress(raw)
	if err != nil {
		return err
	}
	defer plain.Close()
	unpacked := bufio.NewReader(plain)
	if isEtcd(unpacked) {
		return errors.New("compressed etcd snapshots are not supported: decompress the file first")
	}

	text, err := newTextReader(unpacked, f.options.Charset)
	if err != nil {
		return err
	}
	switch format, err := f.format(text); {
	case err != nil:
		return err
	case format == CSV:
		return f.readCSV(text, yield)
	default:
		return f.readJSON(text, yield)
	}
}

// format returns the format given by the user, or else the detected one.
func (f *File) format(t *textReader) (string, error) {
	first, err := t.firstByte()
	maybeComment := first == '#' || first == '/'
	if maybeComment && f.options.Format != CSV && t.skipCommentsBeforeJSON() {
		first, err = t.firstByte()
	}

	isJSON := first == '{' || first == '['
	switch {
	case errors.Is(err, io.EOF):
		return "", errors.New("the file is empty")
	case err != nil:
		return "", err
	case f.options.Format == Etcd && !isJSON:
		return "", errors.New("expected the output of 'etcdctl snapshot save' or 'etcdctl get -w json'")
	case f.options.Format != "":
		return f.options.Format, nil
	case isJSON:
		return JSONLines, nil
	default:
		return CSV, nil
	}
}

// countingReader counts the bytes that are read.
type countingReader struct {
	from io.Reader
	n    *atomic.Int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.from.Read(p)
	c.n.Add(int64(n))
	return n, err
}
