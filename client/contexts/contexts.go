// Package contexts reads and writes kvctl's configuration file. Each context in the file holds a cluster's endpoints and
// credentials. Applications use contexts through client.FromContext.
//
// Users write the file with 'kvctl context add', or by hand:
//
//	current: prod
//	contexts:
//	  prod:
//	    endpoints: [10.0.0.1:7400, 10.0.0.2:7400]
//	    tls-dir: ~/certs/alice    # or ca: FILE, without a client certificate
//	    token-file: prod.token    # relative to this file's directory
//
// This package is not a stable API; see docs/internals/formats.md.
package contexts

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/kvd-io/kvd/internal/shell"
)

// Environment variables that name the configuration file and the configuration directory.
const (
	fileEnv   = "KVCTL_CONFIG"
	folderEnv = "XDG_CONFIG_HOME"
)

// DefaultPort is the port of endpoints that do not name one.
const DefaultPort = "7400"

// Context holds a cluster's endpoints and credentials. Its paths are absolute if the configuration file's path is.
type Context struct {
	Endpoints []string `json:"endpoints"`
	// CA is a file with the cluster's CA. TLSDir is a directory with the CA and a client certificate. At most one of them is
	// set.
	CA        string `json:"ca,omitempty"`
	TLSDir    string `json:"tls_dir,omitempty"`
	TokenFile string `json:"token_file,omitempty"`
}

var (
	// ErrUnknown means that the named context does not exist, or that no context is selected.
	ErrUnknown = errors.New("no such context")
	// ErrNoHome means that the environment does not say where the configuration file is.
	ErrNoHome = errors.New("cannot determine the home directory: specify the file with " + fileEnv)
)

// Path returns the path of the configuration file. getenv is usually os.Getenv.
func Path(getenv func(string) string) (string, error) {
	if path := getenv(fileEnv); path != "" {
		if err := shell.CheckPath(path); err != nil {
			return "", fmt.Errorf("%s: %w", fileEnv, err)
		}
		return path, nil
	}

	dir := getenv(folderEnv)
	if !filepath.IsAbs(dir) { // the XDG specification says to ignore relative paths
		home := homeDirectory(getenv)
		if home == "" {
			return "", ErrNoHome
		}
		dir = filepath.Join(home, ".config")
	}
	return filepath.Join(dir, "kvctl", "config.yaml"), nil
}

func homeDirectory(getenv func(string) string) string {
	if runtime.GOOS == "windows" {
		return getenv("USERPROFILE")
	}
	return getenv("HOME")
}

// ParseEndpoint checks the client address of a node, and adds DefaultPort if it has no port.
func ParseEndpoint(text string) (string, error) {
	text = strings.TrimSpace(text)
	switch {
	case strings.HasPrefix(text, "unix:"):
		return text, nil
	case text == "" || strings.Contains(text, "/"):
		return "", fmt.Errorf("endpoint %q: expected HOST:PORT without a scheme, or unix:PATH", text)
	}
	if ip := net.ParseIP(text); ip != nil && ip.To4() == nil {
		return "", fmt.Errorf("endpoint %q: enclose an IPv6 address in brackets: [%s]", text, text)
	}

	_, _, err := net.SplitHostPort(text)
	if missing, ok := errors.AsType[*net.AddrError](err); ok && missing.Err == "missing port in address" {
		return net.JoinHostPort(strings.Trim(text, "[]"), DefaultPort), nil
	}
	if err != nil {
		return "", fmt.Errorf("endpoint %q: expected HOST:PORT: %w", text, err)
	}
	return text, nil
}

// ReadableByOthers checks the file at path and the token file of c, and returns those that other users of this host
// can read.
func ReadableByOthers(path string, c Context) []string {
	var exposed []string
	for _, name := range []string{path, c.TokenFile} {
		info, err := os.Stat(name)
		if name == "" || err != nil {
			continue
		}
		// Windows has no permission bits for group and others.
		if runtime.GOOS != "windows" && info.Mode().Perm()&0o077 != 0 {
			exposed = append(exposed, name)
		}
	}
	return exposed
}
