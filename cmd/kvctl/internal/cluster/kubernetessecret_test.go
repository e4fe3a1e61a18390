package cluster

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// The Secret has the files that the chart mounts. An existing one is kept, and any other rejection is an error.
func TestCreateSecret(t *testing.T) {
	for status, want := range map[int]string{
		http.StatusCreated:   "true <nil>",
		http.StatusConflict:  "false <nil>",
		http.StatusForbidden: "false 403 Forbidden: the reason",
	} {
		api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var secret struct {
				Metadata struct{ Name string }
				Data     map[string][]byte
			}
			if err := json.NewDecoder(r.Body).Decode(&secret); err != nil {
				t.Error(err)
			}

			got := append([]string{r.Method, r.URL.Path, r.Header.Get("Authorization"), secret.Metadata.Name}, slices.Sorted(maps.Keys(secret.Data))...)
			const want = "POST /api/v1/namespaces/prod/secrets Bearer account db " +
				"admin.token backup.token cluster.crt cluster.key cluster.users.yaml metrics.token operator.token"
			if strings.Join(got, " ") != want {
				t.Errorf("request = %q, want %q", got, want)
			}
			http.Error(w, "the reason", status)
		}))
		defer api.Close()

		dir := t.TempDir()
		authority := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw})
		for name, text := range map[string]string{"namespace": "prod", "token": "account", "ca.crt": string(authority)} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if got := fmt.Sprint(createSecret(t.Context(), api.Listener.Addr().String(), dir, "db")); got != want {
			t.Errorf("status %d: got %q, want %q", status, got, want)
		}
	}
}
