package s3_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
)

// TestMain isolates the tests from the developer's AWS settings and from the network. Every request for an address other
// than loopback, such as a default endpoint, goes to a local proxy that fails the run.
func TestMain(m *testing.M) {
	var escaped atomic.Bool
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(os.Stderr, "unexpected request for", r.Host)
		escaped.Store(true)
		w.WriteHeader(http.StatusForbidden)
	}))

	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "AWS_") || strings.HasSuffix(strings.ToUpper(name), "_PROXY") {
			os.Unsetenv(name)
		}
	}
	for name, value := range map[string]string{
		"HTTP_PROXY":                        proxy.URL,
		"HTTPS_PROXY":                       proxy.URL,
		"AWS_EC2_METADATA_SERVICE_ENDPOINT": proxy.URL,
		"AWS_ENDPOINT_URL_STS":              proxy.URL,
		"AWS_ENDPOINT_URL_SSO":              proxy.URL,
		"AWS_ENDPOINT_URL_SSO_OIDC":         proxy.URL,
		"AWS_ENDPOINT_URL_SIGNIN":           proxy.URL,
		"AWS_CONFIG_FILE":                   os.DevNull,
		"AWS_SHARED_CREDENTIALS_FILE":       os.DevNull,
	} {
		os.Setenv(name, value)
	}

	status := m.Run()
	proxy.Close()
	if escaped.Load() {
		status = 1
	}
	os.Exit(status)
}
