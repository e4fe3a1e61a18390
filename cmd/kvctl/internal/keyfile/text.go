package keyfile

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"regexp"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/htmlindex"
	utf "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// textReader reads a text file as UTF-8 and tracks line numbers. The bytes pass through these stages:
//
//	file -> charset decoder -> utf8Validator -> lineCounter -> bufio.Reader -> CSV or JSON parser
//
// A byte-order mark overrides the given charset. All offsets refer to the decoded text.
type textReader struct {
	*bufio.Reader
	lines *lineCounter
}

func newTextReader(r io.Reader, charset string) (*textReader, error) {
	decoder, err := decoderForCharset(charset)
	if err != nil {
		return nil, err
	}

	// Validate after decoding, because BOMOverride passes text with a UTF-8 byte-order mark through unchecked.
	decoded := transform.NewReader(r, utf.BOMOverride(decoder))
	lines := &lineCounter{from: transform.NewReader(decoded, utf8Validator{encoding.UTF8Validator}), charset: charset}
	return &textReader{Reader: bufio.NewReaderSize(lines, 64<<10), lines: lines}, nil
}

// firstByte skips leading whitespace and peeks at the next byte. It stops at a tab, which may be a CSV separator.
func (t *textReader) firstByte() (byte, error) {
	if head, _ := t.Peek(4); bytes.IndexByte(head, 0) >= 0 {
		return 0, errors.New("the file contains NUL bytes: if it is UTF-16, pass --charset utf-16le or convert it to UTF-8")
	}
	for {
		b, err := t.ReadByte()
		if err != nil {
			return 0, err
		}
		if !unicode.IsSpace(rune(b)) || b == '\t' {
			return b, t.UnreadByte()
		}
	}
}

// commentsBeforeJSONRE matches comments followed by a JSON object or an array of objects. Group 1 captures the comments.
var commentsBeforeJSONRE = regexp.MustCompile(`^((?:\s|(?:#|//).*\n|/\*(?:[^*]|\*+[^*/])*\*+/)+)(?:\{\s*"|\[\s*[{\]])`)

// skipCommentsBeforeJSON skips leading comments if JSON follows them, and reports whether it did. In a CSV file, comments
// are left in place and treated as title rows.
func (t *textReader) skipCommentsBeforeJSON() bool {
	head, _ := t.Peek(t.Size())
	match := commentsBeforeJSONRE.FindSubmatch(head)
	if match == nil {
		return false
	}
	_, _ = t.Discard(len(match[1])) // the bytes are in the buffer
	return true
}

// decoderForCharset returns the decoder for a text without a byte-order mark.
func decoderForCharset(name string) (transform.Transformer, error) {
	charset, err := htmlindex.Get(cmp.Or(name, "utf-8"))
	switch {
	case err != nil || charset == encoding.Replacement:
		return nil, fmt.Errorf("unknown charset %q: use a name such as windows-1252, iso-8859-1 or utf-16le", name)
	case charset == utf.UTF8:
		return transform.Nop, nil // its decoder would replace invalid bytes silently
	}
	return charset.NewDecoder(), nil
}

// lineCounter maps byte offsets to line numbers. It records each newline because its consumers read ahead. After reading
// "ab\ncd\n", lineEnds is [3, 6]. lineAt(4) then drops the 3, counts it in linesBefore, and returns line 2.
type lineCounter struct {
	from         io.Reader
	charset      string
	offset       int64
	unterminated bool    // the text read so far does not end in a newline
	linesBefore  int     // number of lines that end before those in lineEnds
	lineEnds     []int64 // the offset just past each newline
}

func (l *lineCounter) Read(p []byte) (int, error) {
	n, err := l.from.Read(p)
	for i := 0; i < n; i++ {
		next := bytes.IndexByte(p[i:n], '\n')
		if next < 0 {
			break
		}
		i += next
		l.lineEnds = append(l.lineEnds, l.offset+int64(i)+1)
	}
	l.offset += int64(n)
	if n > 0 {
		l.unterminated = p[n-1] != '\n'
	}

	if err == nil || errors.Is(err, io.EOF) {
		return n, err
	}

	lineNumber := l.linesBefore + len(l.lineEnds) + 1
	switch {
	case errors.Is(err, encoding.ErrInvalidUTF8):
		err = fmt.Errorf("line %d is not valid UTF-8: convert the file to UTF-8, or specify its encoding, such as --charset windows-1252",
			lineNumber)
	case errors.Is(err, io.ErrUnexpectedEOF): // returned for compressed files
		err = fmt.Errorf("line %d: the file is truncated", lineNumber)
	default:
		err = fmt.Errorf("cannot read line %d: %w", lineNumber, err)
	}
	return n, err
}

var errPartialCharacter = errors.New("incomplete character at end of file: the file is truncated or is not UTF-8")

// utf8Validator is a transformer that rejects invalid UTF-8. It returns errPartialCharacter if the input ends
// mid-character.
type utf8Validator struct{ transform.Transformer }

func (t utf8Validator) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	nDst, nSrc, err = t.Transformer.Transform(dst, src, atEOF)
	if errors.Is(err, encoding.ErrInvalidUTF8) && !utf8.FullRune(src[nSrc:]) {
		err = errPartialCharacter
	}
	return nDst, nSrc, err
}

// lineAt returns the line number at an offset. Offsets must not decrease from call to call.
func (l *lineCounter) lineAt(offset int64) int {
	for len(l.lineEnds) > 0 && l.lineEnds[0] <= offset {
		l.lineEnds = l.lineEnds[1:]
		l.linesBefore++
	}
	return l.linesBefore + 1
}
