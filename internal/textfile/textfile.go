// Package textfile reads hand-edited text files, whichever editor saved them.
package textfile

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"regexp"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
)

// HasByteOrderMark reports whether data begins with a byte-order mark, which Windows editors often add.
func HasByteOrderMark(data []byte) bool {
	return bytes.HasPrefix(data, []byte("\ufeff")) || isUTF16(data)
}

func isUTF16(data []byte) bool {
	return bytes.HasPrefix(data, []byte{0xff, 0xfe}) || bytes.HasPrefix(data, []byte{0xfe, 0xff})
}

// ToUTF8 returns a text file as UTF-8, without a byte-order mark. It converts UTF-16, and rejects other
// encodings, because a guess would change letters silently.
func ToUTF8(data []byte) ([]byte, error) {
	if isUTF16(data) {
		return unicode.UTF16(unicode.LittleEndian, unicode.ExpectBOM).NewDecoder().Bytes(data)
	}

	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	for i := 0; i < len(data); {
		r, size := utf8.DecodeRune(data[i:])
		invalid := r == utf8.RuneError && size == 1
		if invalid || r == 0 {
			line := 1 + bytes.Count(data[:i], []byte("\n"))
			return nil, fmt.Errorf("line %d is not UTF-8: save the file as UTF-8", line)
		}
		i += size
	}
	return data, nil
}

// ReadText returns the contents of a file as UTF-8. It fails if the file exceeds maxBytes.
func ReadText(name string, maxBytes int64) ([]byte, error) {
	data, err := ReadBytes(name, maxBytes)
	if err != nil {
		return nil, err
	}
	data, err = ToUTF8(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return data, nil
}

// ReadBytes returns the raw contents of a file. It fails if the file exceeds maxBytes.
func ReadBytes(name string, maxBytes int64) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	data, err := io.ReadAll(io.LimitReader(f, maxBytes+1))
	if err == nil && int64(len(data)) > maxBytes {
		err = fmt.Errorf("%s is larger than %d bytes: is it the right file?", name, maxBytes)
	}
	return data, err
}

// PasteError explains why a text could not be parsed if copying it from a web page has left a Markdown fence or a
// no-break space at the start of a line or after a key. Otherwise it returns nil.
func PasteError(text []byte) error {
	match := pastedRE.FindSubmatchIndex(text)
	if match == nil {
		return nil
	}

	line := 1 + bytes.Count(text[:match[0]], []byte("\n"))
	if isFence := match[2] >= 0; isFence {
		return fmt.Errorf("line %d is a Markdown code fence: remove the ``` lines", line)
	}
	return fmt.Errorf("line %d contains a no-break space (U+00A0): replace it with a regular space", line)
}

var pastedRE = regexp.MustCompile("(?m)^ *(?:(```)|(?:-|[\\w.-]+:)? *\u00a0)")
