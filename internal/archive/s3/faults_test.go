package s3_test

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
	"github.com/kvd-io/kvd/internal/archive/storetest"
)

// faultyHandler makes every fourth request to a server fail, in five different ways.
type faultyHandler struct {
	http.Handler
	requests atomic.Int64
}

func (f *faultyHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	n := f.requests.Add(1)
	if n%4 != 0 {
		f.Handler.ServeHTTP(w, r)
		return
	}

	switch n / 4 % 5 {
	case 0:
		w.WriteHeader(http.StatusInternalServerError)

	case 1:
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = io.WriteString(w, "<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>")

	case 2: // slow response
		time.Sleep(50 * time.Millisecond)
		f.Handler.ServeHTTP(w, r)

	case 3: // truncated response
		recorder := httptest.NewRecorder()
		f.Handler.ServeHTTP(recorder, r)
		for name, values := range recorder.Header() {
			w.Header()[name] = values
		}
		w.WriteHeader(recorder.Code)
		_, _ = w.Write(recorder.Body.Bytes()[:recorder.Body.Len()/2])
		panic(http.ErrAbortHandler)

	case 4: // truncated request
		_, _ = io.CopyN(io.Discard, r.Body, r.ContentLength/2)
		panic(http.ErrAbortHandler)
	}
}

// TestFaultyServer: retries hide the failures of a server that fails now and then.
func TestFaultyServer(t *testing.T) {
	startStore(t, func(h http.Handler) http.Handler { return &faultyHandler{Handler: h} })
	s, err := s3.Open("s3://backups/kvd")
	if err != nil {
		t.Fatal(err)
	}
	storetest.Run(t, s)
}

// TestUnavailableServer: the error says whether a retry may help.
func TestUnavailableServer(t *testing.T) {
	for status, unavailable := range map[int]bool{http.StatusServiceUnavailable: true, http.StatusInsufficientStorage: true, http.StatusForbidden: false} {
		startStore(t, func(http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) })
		})
		s, err := s3.Open("s3://backups/kvd")
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Put(t.Context(), "a", nil); err == nil ||
			errors.Is(err, archive.ErrStoreUnavailable) != unavailable || !strings.Contains(err.Error(), "backups") {
			t.Errorf("status %d: %v", status, err)
		}
	}
}

// TestInvalidListing: a web page, or a list that cannot be continued, is not taken for the bucket's content.
func TestInvalidListing(t *testing.T) {
	for _, body := range []string{
		"", "<html><body>It works</body></html>",
		"<ListBucketResult><Name>backups</Name><IsTruncated>true</IsTruncated></ListBucketResult>",
	} {
		startStore(t, func(http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, body) })
		})
		s, err := s3.Open("s3://backups")
		if err != nil {
			t.Fatal(err)
		}
		const want = "check AWS_ENDPOINT_URL"
		if objects, err := s.List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v and error %v, want %q", body, objects, err, want)
		}
	}
}
