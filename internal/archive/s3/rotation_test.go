package s3_test

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
)

// An open store reports rejected credentials, and picks up new ones from their file.
func TestRotatedCredentials(t *testing.T) {
	startStore(t, func(store http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.Contains(r.Header.Get("Authorization"), "revoked") {
				http.Error(w, "<Error><Code>InvalidAccessKeyId</Code></Error>", http.StatusForbidden)
				return
			}
			store.ServeHTTP(w, r)
		})
	})

	valid, file := os.Getenv("AWS_ACCESS_KEY_ID"), filepath.Join(t.TempDir(), "credentials")
	profile := "[default]\naws_secret_access_key=" + os.Getenv("AWS_SECRET_ACCESS_KEY") + "\naws_access_key_id="
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	t.Setenv("AWS_PROFILE", "default")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	if err := os.WriteFile(file, []byte(profile+"old"), 0o600); err != nil {
		t.Fatal(err)
	}

	store, err := s3.Open("s3://backups/kvd")
	if err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		id   string
		want error
	}{{"revoked", archive.ErrStoreDenied}, {valid, nil}} {
		if err := os.WriteFile(file, []byte(profile+c.id), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := store.Put(t.Context(), "object", []byte("data")); !errors.Is(err, c.want) {
			t.Errorf("key %s: got %v, want %v", c.id, err, c.want)
		}
	}
}
