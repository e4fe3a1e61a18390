package gateway

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// deadlineRecorder counts the write deadlines that it gets.
type deadlineRecorder struct {
	*httptest.ResponseRecorder
	deadlines int
}

func (s *deadlineRecorder) SetWriteDeadline(deadline time.Time) error {
	if !deadline.IsZero() {
		s.deadlines++
	}
	return nil
}

// TestSlowReader: each chunk of a response has a deadline, so a slow reader still receives all of it.
func TestSlowReader(t *testing.T) {
	w := &deadlineRecorder{ResponseRecorder: httptest.NewRecorder()}
	data := strings.Repeat("v", 3*chunkBytes+1)
	x := newTestMemory().NewExchange(w, httptest.NewRequest(http.MethodGet, "/", nil), nil)
	if n, err := x.Write([]byte(data)); n != len(data) || err != nil || w.Body.String() != data {
		t.Errorf("wrote %d of %d bytes: %v", n, len(data), err)
	}
	if w.deadlines != 4 {
		t.Errorf("%d of 4 pieces have a deadline", w.deadlines)
	}
}

// TestReadBody: a body arrives complete and is charged by its real size, whether or not its length is announced.
func TestReadBody(t *testing.T) {
	const limit = 100_000
	for _, size := range []int{0, memory.FreeBytes - 1, memory.FreeBytes, limit / 2, limit, limit + 1} {
		for _, announced := range []int{size, -1} {
			m, want := newTestMemory(), strings.Repeat("v", size)
			req := httptest.NewRequest(http.MethodPut, "/", strings.NewReader(want))
			req.ContentLength = int64(announced)

			got, err := m.NewExchange(httptest.NewRecorder(), req, nil).ReadBody(t.Context(), limit, poll.Timeout())
			switch {
			case size > limit:
				if !errors.As(err, new(*http.MaxBytesError)) {
					t.Errorf("%d bytes, announced as %d: got %v, want a MaxBytesError", size, announced, err)
				}
			case err != nil, string(got) != want:
				t.Errorf("%d bytes, announced as %d: got %d bytes and error %v", size, announced, len(got), err)
			case size >= memory.FreeBytes && m.Requests.Used() != bodyCopies*size:
				t.Errorf("%d bytes, announced as %d: %d bytes are charged, want %d", size, announced, m.Requests.Used(), bodyCopies*size)
			}
		}
	}
}
