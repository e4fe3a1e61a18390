package client

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/kvd-io/kvd/client/contexts"
)

// TestFromContext: a program connects to the cluster in kvctl's context.
func TestFromContext(t *testing.T) {
	path := filepath.Join(t.TempDir(), "config.yaml")
	t.Setenv("KVCTL_CONFIG", path)
	t.Setenv("KVCTL_CONTEXT", "")
	os.Unsetenv("KVCTL_CONTEXT")
	err := os.WriteFile(path, []byte("current: a\ncontexts: {a: {endpoints: h, ca: /ca.crt, token-file: /token}, b: {endpoints: h, tls-dir: /certs}}"), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]Config{
		"":  {Endpoints: []string{"h:7400"}, TLSDir: "/ca.crt", TokenFile: "/token"},
		"b": {Endpoints: []string{"h:7400"}, TLSDir: "/certs"},
	} {
		if got, err := FromContext(name); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q is %+v, %v", name, got, err)
		}
	}
	if _, err := FromContext("c"); !errors.Is(err, contexts.ErrUnknown) {
		t.Error(err)
	}
}

// TestFromContextObeysEnvironment: without a name, a program reaches the cluster that kvctl would.
func TestFromContextObeysEnvironment(t *testing.T) {
	path := filepath.Join(t.TempDir(), "config.yaml")
	if err := os.WriteFile(path, []byte("current: a\ncontexts: {a: {endpoints: a}, b: {endpoints: b}}"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, value := range map[string]string{"CONFIG": path, "CA": "/ca.crt", "TLS_DIR": "", "TOKEN": "", "TOKEN_FILE": "/token"} {
		t.Setenv("KVCTL_"+name, value)
	}

	for _, test := range []struct {
		name, context, endpoints string
		want                     Config
		wantErr                  error
	}{
		{"", "b", "", Config{Endpoints: []string{"b:7400"}}, nil},
		{"a", "b", "", Config{Endpoints: []string{"a:7400"}}, nil},
		{"a", "", "", Config{Endpoints: []string{"a:7400"}}, nil},
		{"", "", "x,y:1", Config{Endpoints: []string{"x:7400", "y:1"}, TLSDir: "/ca.crt", TokenFile: "/token"}, nil},
		{"", "", "", Config{}, ErrInvalid},
		{"", "", "http://x", Config{}, ErrInvalid},
		{"", "c", "", Config{}, contexts.ErrUnknown},
	} {
		t.Setenv("KVCTL_CONTEXT", test.context)
		t.Setenv("KVCTL_ENDPOINTS", test.endpoints)
		if got, err := FromContext(test.name); !errors.Is(err, test.wantErr) || !reflect.DeepEqual(got, test.want) {
			t.Errorf("%+v: got %+v, %v", test, got, err)
		}
	}
}
