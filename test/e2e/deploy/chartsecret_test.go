//go:build deploy

package deploy

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// startSecretAPI starts as much of a Kubernetes API server as the chart's lookups need. Its only object is the Secret db.
func startSecretAPI(t *testing.T, keys []string) (url string) {
	data := map[string][]byte{}
	for _, key := range keys {
		data[key] = []byte("x")
	}
	secret, err := json.Marshal(map[string]any{"apiVersion": "v1", "kind": "Secret", "data": data})
	if err != nil {
		t.Fatal(err)
	}

	responses := map[string]string{
		"/version":      `{"major":"1","minor":"34","gitVersion":"v1.34.0"}`,
		"/api":          `{"versions":["v1"]}`,
		"/apis":         `{"groups":[]}`,
		"/api/v1":       `{"groupVersion":"v1","resources":[{"name":"secrets","kind":"Secret","namespaced":true}]}`,
		"/apis/apps/v1": `{"groupVersion":"apps/v1","resources":[{"name":"statefulsets","kind":"StatefulSet","namespaced":true}]}`,

		"/api/v1/namespaces/prod/secrets/db": string(secret),
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, ok := responses[r.URL.Path]
		if !ok {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, response)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// testChartRejectsIncompleteSecret: the chart names the keys that an existing Secret lacks.
func testChartRejectsIncompleteSecret(t *testing.T) {
	const tokens = " admin.token operator.token backup.token metrics.token"
	for _, c := range []struct{ keys, values, missing string }{
		{"aws-credentials", "auth.enabled=auto", "cluster.key"},
		{"cluster.key", "auth.enabled=auto", ""},
		{"aws-credentials", "tls.enabled=false", ""},
		{"cluster.key admin.token", "auth.enabled=true", "operator.token, backup.token, metrics.token"},
		{"cluster.key" + tokens, "auth.enabled=true,auth.users.cart.token-file=cart.token", "cart.token"},
		{"aws-credentials" + tokens, "tls.issuerRef.name=ca", ""},
	} {
		api := startSecretAPI(t, strings.Fields(c.keys))
		args := helmArgs("template", "db", chart, "--dry-run=server", "--kube-apiserver="+api, "--set="+c.values)
		out, err := environment{}.tryRun(t, helm, args...)
		// After rendering, Helm validates the objects against a schema that this API server lacks.
		rendered := err == nil || strings.Contains(out, "from release manifest")
		switch {
		case c.missing == "" && !rendered:
			t.Errorf("%+v: got %v and %.300q, want the chart to render", c, err, out)
		case c.missing != "" && !strings.Contains(out, "lacks the keys "+c.missing+":"):
			t.Errorf("%+v: got %v and %.300q, want the missing keys", c, err, out)
		}
	}
}
