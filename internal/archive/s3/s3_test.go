package s3_test

import (
	"encoding/pem"
	"errors"
	"io"
	"io/fs"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/rclone/gofakes3"
	"github.com/rclone/gofakes3/s3mem"
	"github.com/rclone/gofakes3/signature"

	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
	"github.com/kvd-io/kvd/internal/archive/storetest"
)

const secret = "a-long-secret"

// requireSignature serves a store below a path. It rejects requests without a valid signature, and objects without a
// checksum, as buckets with Object Lock do. Like a proxy, it breaks a signature that covers Accept-Encoding.
func requireSignature(path string, store http.Handler) http.Handler {
	return http.StripPrefix(path, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		original := r.Clone(r.Context())
		original.URL.Path = path + r.URL.Path
		if code := signature.V4SignVerifyWithSecret(original, secret); code != signature.ErrNone {
			apiErr := signature.GetAPIError(code)
			w.WriteHeader(apiErr.HTTPStatusCode)
			_, _ = w.Write(signature.EncodeAPIErrorToResponse(apiErr))
			return
		}
		if strings.Contains(r.Header.Get("Authorization"), "accept-encoding") {
			http.Error(w, "<Error><Code>SignatureDoesNotMatch</Code></Error>", http.StatusForbidden)
			return
		}
		if r.Method == http.MethodPut && r.Header.Get("Content-MD5") == "" {
			w.WriteHeader(http.StatusBadRequest)
			_, _ = io.WriteString(w, "<Error><Code>InvalidRequest</Code><Message>Content-MD5 is required with Object Lock</Message></Error>")
			return
		}
		store.ServeHTTP(w, r)
	}))
}

// newStore returns an in-memory store with the bucket "backups".
func newStore(t *testing.T) http.Handler {
	t.Helper()
	backend := s3mem.New()
	if err := backend.CreateBucket(t.Context(), "backups"); err != nil {
		t.Fatal(err)
	}
	return gofakes3.New(backend).Server()
}

// startStore starts a store for the test, and configures the environment for it. wrap may replace its handler.
func startStore(t *testing.T, wrap ...func(http.Handler) http.Handler) {
	t.Helper()
	handler := requireSignature("", newStore(t))
	for _, f := range wrap {
		handler = f(handler)
	}
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	useStore(t, server.URL)
}

// useStore sets the environment variables for the store at url.
func useStore(t *testing.T, url string) {
	t.Helper()
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": url, "AWS_ACCESS_KEY_ID": "identity", "AWS_SECRET_ACCESS_KEY": secret, "AWS_REGION": "us-east-1",
	} {
		t.Setenv(name, value)
	}
}

func TestStore(t *testing.T) {
	startStore(t)
	for _, location := range []string{"s3://backups", "s3://backups/kvd/prod/"} {
		s, err := s3.Open(location)
		if err != nil {
			t.Fatal(err)
		}
		if location == "s3://backups" {
			if objects, err := s.List(t.Context(), ""); err != nil || len(objects) != 0 {
				t.Errorf("%v, %v", objects, err)
			}
			continue
		}
		storetest.Run(t, s)
	}
}

// TestDeleteMissingObject: a delete succeeds if the store responds that the object is missing, also in the retry of a delete whose
// response was lost.
func TestDeleteMissingObject(t *testing.T) {
	var deletes atomic.Int32
	startStore(t, func(http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if deletes.Add(1) == 1 {
				http.Error(w, "<Error><Code>InternalError</Code></Error>", http.StatusInternalServerError)
				return
			}
			http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
		})
	})
	s, err := s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}

	for _, kind := range []string{"retried delete", "first attempt"} {
		if err := s.Delete(t.Context(), "manifest.json"); err != nil {
			t.Errorf("%s: got %v, want success", kind, err)
		}
	}
}

// TestStoreBelowPath: the URL of the endpoint may have a path, for example behind a proxy.
func TestStoreBelowPath(t *testing.T) {
	server := httptest.NewServer(requireSignature("/storage/v1/s3", newStore(t)))
	t.Cleanup(server.Close)
	useStore(t, server.URL+"/storage/v1/s3/")
	s, err := s3.Open("s3://backups/of kvd/prod")
	if err != nil {
		t.Fatal(err)
	}
	storetest.Run(t, s)
}

// TestStoreWithPrivateCA: a store may have a certificate of a private CA. If the CA is not configured, the error names
// the variable to set, and is no reason to retry.
func TestStoreWithPrivateCA(t *testing.T) {
	server := httptest.NewTLSServer(requireSignature("", newStore(t)))
	t.Cleanup(server.Close)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	useStore(t, server.URL)
	put := func() error {
		s, err := s3.Open("s3://backups")
		if err != nil {
			return err
		}
		return s.Put(t.Context(), "a", []byte("x"))
	}

	if err := put(); err == nil || errors.Is(err, archive.ErrStoreUnavailable) || !strings.Contains(err.Error(), "AWS_CA_BUNDLE") {
		t.Errorf("without the CA: %v", err)
	}

	bundle := filepath.Join(t.TempDir(), "ca.crt")
	t.Setenv("AWS_CA_BUNDLE", bundle)
	if err := put(); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("without the file: %v", err)
	}

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	if err := os.WriteFile(bundle, ca, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := put(); err != nil {
		t.Errorf("with the CA: %v", err)
	}
}

// TestBadLocations: errors say what to do, and do not repeat the URL, which may contain secrets.
func TestBadLocations(t *testing.T) {
	startStore(t)
	for location, want := range map[string]string{
		"s3://id:hushhush@backups/x": "AWS_ACCESS_KEY_ID",
		"s3://backups?key=hushhush":  "expected s3://BUCKET/PREFIX",
		"s3:///x":                    "expected s3://BUCKET/PREFIX",
		"s3://b/x":                   "use 3 to 63",
		"s3://back~ups/x":            "use 3 to 63",
		"s3://127.0.0.1:9000/b":      "AWS_ENDPOINT_URL",
	} {
		if _, err := s3.Open(location); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hushhush") {
			t.Errorf("%s: %v", location, err)
		}
	}

	for _, endpoint := range []string{"ftp://127.0.0.1", "127.0.0.1:9000", "http:/127.0.0.1"} {
		t.Run(endpoint, func(t *testing.T) {
			t.Setenv("AWS_ENDPOINT_URL", endpoint)
			if _, err := s3.Open("s3://backups"); err == nil || !strings.Contains(err.Error(), "AWS_ENDPOINT_URL") {
				t.Errorf("%v", err)
			}
		})
	}

	s, err := s3.Open("s3://nosuch/x")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := archive.New(s).Clusters(t.Context()); err == nil || !strings.Contains(err.Error(), "bucket nosuch does not exist") {
		t.Errorf("a missing bucket: %v", err)
	}

	t.Setenv("AWS_SECRET_ACCESS_KEY", "another-secret")
	s, err = s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Put(t.Context(), "a", []byte("x")); err == nil || !strings.Contains(err.Error(), "rejected the credentials") {
		t.Errorf("a wrong secret: %v", err)
	}
}

// TestOversizedObject: Put rejects an object that Get could not return, without sending it.
func TestOversizedObject(t *testing.T) {
	startStore(t, func(http.Handler) http.Handler { return http.NotFoundHandler() })
	s, err := s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}

	const want = "maximum object size"
	err = s.Put(t.Context(), "huge", make([]byte, archive.MaxObjectBytes+1))
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error with %q", err, want)
	}
}
