package web

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/level"
)

// Encoding a response at once takes up to ten times the size of its values, which would have to be reserved before a pop takes its
// messages. So a response is first encoded with a placeholder for each value, and valueWriter encodes the values piece by piece while
// it sends the result. A response thus costs its values once, and a buffer.

const (
	// valueOnce in the header Prefer selects jsonapi.ValueForm.Once.
	valueOnce = "value-once"

	// sendBufferBytes is how much encoded output is sent at a time.
	sendBufferBytes = 32 << 10
	// valuePieceBytes is how much of a value is encoded at a time. It is a multiple of 3, so that base64 needs no padding in between.
	valuePieceBytes = 3 << 10
)

// A placeholder is the marker, a letter for the encoding, and the value's index. No response contains the marker, so no caller can
// forge one.
var marker = rand.Text()

const (
	asText   = 't'
	asBase64 = 'b'
)

// prefersValueOnce reports whether the caller has requested each value in only one field.
func (c *call) prefersValueOnce() bool {
	for preference := range strings.SplitSeq(strings.Join(c.request.Header.Values("Prefer"), ","), ",") {
		if strings.EqualFold(strings.TrimSpace(preference), valueOnce) {
			return true
		}
	}
	return false
}

// messageForm returns the form of the values in a response. They must be sent through c.values.
func (c *call) messageForm() jsonapi.ValueForm {
	c.values.isOnce = c.prefersValueOnce()
	return jsonapi.ValueForm{Once: c.values.isOnce, Defer: c.values.add}
}

// keyForm is messageForm for keys and tickets. They repeat their value in the field "value" until the upgrade is finalized, because the
// Python client of 1.5 reads only that field, and a newer client needs the newer nodes.
func (c *call) keyForm() jsonapi.ValueForm {
	form := c.messageForm()
	if !form.Once {
		isGone, err := c.client.Internal().HasLevel(context.WithoutCancel(c.request.Context()), level.NoValueField)
		form.HasValueField = err == nil && !isGone
	}
	return form
}

// valueWriter buffers JSON, and replaces its placeholders. The zero value is ready for add, and needs out for the other methods.
type valueWriter struct {
	out    io.Writer
	isOnce bool

	values     [][]byte
	valueBytes int

	pending []byte
	err     error

	quoted  bytes.Buffer // the last output of escaper
	escaper *json.Encoder
}

// add implements jsonapi.ValueForm.Defer.
func (w *valueWriter) add(value []byte) (text, encoded string) {
	index := strconv.Itoa(len(w.values))
	w.values = append(w.values, value)
	w.valueBytes += len(value)
	return marker + string(asText) + index, marker + string(asBase64) + index
}

// reset drops the values and the buffers.
func (w *valueWriter) reset() { *w = valueWriter{out: w.out, isOnce: w.isOnce} }

// memoryFor returns the memory to charge for sending data of this size. Next to large data, the buffer is negligible.
func (w *valueWriter) memoryFor(bytes int) int {
	expansion := 4
	if w.isOnce {
		expansion = 2
	}
	return max(bytes, min(expansion*bytes, sendBufferBytes))
}

// Write implements io.Writer. data must not end within a placeholder.
func (w *valueWriter) Write(data []byte) (int, error) {
	for rest := data; len(rest) > 0; {
		before, placeholder, found := bytes.Cut(rest, []byte(marker))
		for piece := range slices.Chunk(before, sendBufferBytes) {
			w.pending = append(w.pending, piece...)
			w.flushIfFull()
		}
		if !found {
			break
		}

		end := bytes.IndexByte(placeholder, '"')
		index, _ := strconv.Atoi(string(placeholder[1:end]))
		w.writeValue(w.values[index], placeholder[0])
		rest = placeholder[end:]
	}
	return len(data), w.err
}

func (w *valueWriter) writeValue(value []byte, encoding byte) {
	for len(value) > 0 && w.err == nil {
		n := min(len(value), valuePieceBytes)
		if encoding == asBase64 {
			w.pending = base64.StdEncoding.AppendEncode(w.pending, value[:n])
		} else {
			for n < len(value) && !utf8.RuneStart(value[n]) {
				n++
			}
			w.appendEscaped(value[:n])
		}
		value = value[n:]
		w.flushIfFull()
	}
}

func (w *valueWriter) appendEscaped(text []byte) {
	if w.escaper == nil {
		w.escaper = json.NewEncoder(&w.quoted)
		w.escaper.SetEscapeHTML(false)
	}
	w.quoted.Reset()
	_ = w.escaper.Encode(string(text)) // any string can be encoded
	w.pending = append(w.pending, w.quoted.Bytes()[len(`"`):w.quoted.Len()-len("\"\n")]...)
}

func (w *valueWriter) flushIfFull() {
	if len(w.pending) >= sendBufferBytes {
		_ = w.flush() // the error stays in w
	}
}

// flush sends the pending output, and returns the first error of any write.
func (w *valueWriter) flush() error {
	if w.err == nil && len(w.pending) > 0 {
		_, w.err = w.out.Write(w.pending)
	}
	w.pending = w.pending[:0]
	return w.err
}
