// Package drain makes sure that clients can read the response to a request that the server has not read completely.
package drain

import (
	"io"
	"net/http"
	"time"
)

const (
	// serverDrainBytes is how much of an unread body http.Server itself reads.
	serverDrainBytes = 256 << 10
	// maxDrainTime limits the time for reading the rest of a body.
	maxDrainTime = 30 * time.Second
)

// Handler passes requests to next, and reads the rest of their bodies after the response. Many clients send the whole
// request before they read. If the connection were closed with unread data, they would get "connection reset" instead
// of the response.
func Handler(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		req := *r
		body := &countedBody{ReadCloser: r.Body}
		req.Body = body
		next.ServeHTTP(w, &req)

		serverDrainsRest := r.ContentLength >= 0 && r.ContentLength-body.read <= serverDrainBytes
		if body.ended || serverDrainsRest {
			return
		}
		// With an Expect header, the client sends the body only if the server requests it.
		if r.Header.Get("Expect") != "" {
			return
		}

		control := http.NewResponseController(w)
		if err := control.Flush(); err != nil {
			return
		}
		_ = control.SetReadDeadline(time.Now().Add(maxDrainTime)) // some writers do not support deadlines
		_, _ = io.Copy(io.Discard, r.Body)                        // the client may have closed the connection
	})
}

// countedBody wraps a request body and counts the bytes read from it.
type countedBody struct {
	io.ReadCloser
	read  int64
	ended bool // a read returned EOF or another error
}

func (b *countedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.read += int64(n)
	b.ended = b.ended || err != nil
	return n, err
}
