// Package textfile reads hand-edited text files, whichever editor saved them.
package textfile

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// decode removes a byte-order mark, and converts the text to UTF-8 if the mark says UTF-16.
func decode(data []byte) ([]byte, error) {
	if len(data) > 0 && data[0] < utf8.RuneSelf { // no mark begins with an ASCII character
		return data, nil
	}
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), data)
	return text, err
}

// HasByteOrderMark reports whether data begins with a byte-order mark, which Windows editors often add.
func HasByteOrderMark(data []byte) bool {
	text, err := decode(data)
	return err != nil || !bytes.Equal(text, data)
}

// ToUTF8 returns a text file as UTF-8, without a byte-order mark. It converts UTF-16, and rejects other
// encodings, because a guess would change letters silently. The result may share memory with data.
func ToUTF8(data []byte) ([]byte, error) {
	text, err := decode(data)
	if err != nil {
		return nil, err
	}

	number := 0
	for line := range bytes.Lines(text) {
		number++
		// NUL is valid UTF-8, but occurs only in binary files, and in UTF-16 without a mark.
		if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
			return nil, fmt.Errorf("line %d is not UTF-8: save the file as UTF-8", number)
		}
	}
	return text, nil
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
