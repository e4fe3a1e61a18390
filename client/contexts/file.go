package contexts

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/textfile"
)

// Keys in the file.
const (
	currentKey   = "current"
	contextsKey  = "contexts"
	endpointsKey = "endpoints"
	caKey        = "ca"
	tlsDirKey    = "tls-dir"
	tokenFileKey = "token-file"
)

// maxFileBytes is the maximum size of a configuration file.
const maxFileBytes = 1 << 20

// File is a configuration file. Edits preserve the user's comments.
type File struct {
	Path    string
	Current string // name of the default context; may be empty

	doc      *yaml.Node
	root     *yaml.Node // the mapping in doc
	names    []string   // context names, in file order
	contexts map[string]Context
	home     string // replaces ~ in paths
}

// Load reads a configuration file. A missing file is the same as an empty one.
func Load(path string, getenv func(string) string) (*File, error) {
	data, err := textfile.ReadText(path, maxFileBytes)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	if err != nil {
		return nil, err
	}
	return parse(path, homeDirectory(getenv), data)
}

var tabIndentRE = regexp.MustCompile(`(?m)^ *\t`)

func parse(path, home string, data []byte) (*File, error) {
	root := &yaml.Node{Kind: yaml.MappingNode}
	f := &File{
		Path:     path,
		home:     home,
		doc:      &yaml.Node{Kind: yaml.DocumentNode, Content: []*yaml.Node{root}},
		root:     root,
		contexts: map[string]Context{},
	}

	var doc yaml.Node
	dec := yaml.NewDecoder(bytes.NewReader(data))
	if err := dec.Decode(&doc); errors.Is(err, io.EOF) {
		f.doc.HeadComment = string(bytes.TrimSpace(data)) // the file has only comments
		return f, nil
	} else if err != nil {
		if tabIndentRE.Match(data) {
			return nil, fmt.Errorf("%s: %w: indent with spaces instead of tabs", path, err)
		}
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if !errors.Is(dec.Decode(new(yaml.Node)), io.EOF) {
		return nil, fmt.Errorf("%s: unexpected data after the first document", path)
	}
	if isNull(doc.Content[0]) {
		return f, nil
	}

	f.doc = &doc
	f.root = doc.Content[0]
	knownKeys := []string{currentKey, contextsKey}
	err := f.eachKey(f.root, "" /* yamlPath */, knownKeys, func(key string, value *yaml.Node) (err error) {
		if key == currentKey {
			if isEmpty(value) {
				return nil // there is no current context
			}
			f.Current, err = f.readText(value, key)
			return err
		}
		return f.eachKey(value, key, nil /* known */, f.readContext)
	})
	if err != nil {
		return nil, err
	}
	return f, nil
}

// eachKey calls fn with each key of a mapping and its value. If known is not nil, it rejects all keys that are not in this
// list. Errors begin with yamlPath, the path of the mapping.
func (f *File) eachKey(n *yaml.Node, yamlPath string, known []string, fn func(string, *yaml.Node) error) error {
	if isNull(n) {
		return nil // an empty mapping, as in "contexts:"
	}
	if n.Kind != yaml.MappingNode {
		return f.errorAt(n, yamlPath, "expected one 'NAME: ...' entry per line")
	}

	seen := map[string]bool{}
	for i := 0; i < len(n.Content); i += 2 {
		key, value := n.Content[i], n.Content[i+1]
		keyPath := strings.TrimPrefix(yamlPath+"."+key.Value, ".")
		switch {
		case key.Kind != yaml.ScalarNode || key.Value == "":
			return f.errorAt(key, yamlPath, "expected a name before the colon")
		case seen[key.Value]:
			return f.errorAt(key, keyPath, "duplicate key")
		case known != nil && !slices.Contains(known, key.Value):
			return f.errorAt(key, keyPath, "unknown key: "+suggestKey(key.Value, known))
		}
		// With aliases, editing one context would also change others.
		if value.Kind == yaml.AliasNode {
			return f.errorAt(value, keyPath, "YAML aliases are not supported: replace *"+value.Value+" with its value")
		}

		seen[key.Value] = true
		if err := fn(key.Value, value); err != nil {
			return err
		}
	}
	return nil
}

// suggestKey returns advice on what to write instead of an unknown key.
func suggestKey(typed string, known []string) string {
	normalize := func(s string) string { return strings.ToLower(strings.NewReplacer("-", "", "_", "").Replace(s)) }
	for _, key := range known {
		if strings.TrimSuffix(normalize(typed), "s") == strings.TrimSuffix(normalize(key), "s") {
			return "expected " + key
		}
	}
	if typed == "token" {
		return "put the token in a separate file and reference it with " + tokenFileKey
	}
	return "expected " + strings.Join(known, ", ")
}

func (f *File) readContext(name string, n *yaml.Node) error {
	c := Context{Endpoints: []string{}}
	yamlPath := contextsKey + "." + name
	knownKeys := []string{endpointsKey, caKey, tlsDirKey, tokenFileKey}
	err := f.eachKey(n, yamlPath, knownKeys, func(key string, value *yaml.Node) (err error) {
		keyPath := yamlPath + "." + key
		switch key {
		case endpointsKey:
			c.Endpoints, err = f.readEndpoints(value, keyPath)
		case caKey:
			c.CA, err = f.readPath(value, keyPath)
		case tlsDirKey:
			c.TLSDir, err = f.readPath(value, keyPath)
		case tokenFileKey:
			c.TokenFile, err = f.readPath(value, keyPath)
		}
		return err
	})
	switch {
	case err != nil:
		return err
	case len(c.Endpoints) == 0:
		return f.errorAt(n, yamlPath, "missing "+endpointsKey+": specify the client address (HOST:PORT) of at least one node")
	case c.CA != "" && c.TLSDir != "":
		return f.errorAt(n, yamlPath, "cannot set both "+caKey+" and "+tlsDirKey+": the directory has its own ca.crt")
	}

	f.names = append(f.names, name)
	f.contexts[name] = c
	return nil
}

// readEndpoints parses a list of addresses, or a string of comma-separated addresses.
func (f *File) readEndpoints(n *yaml.Node, yamlPath string) ([]string, error) {
	items := []*yaml.Node{n}
	if n.Kind == yaml.SequenceNode {
		items = n.Content
	}

	var endpoints []string
	for _, item := range items {
		text, err := f.readText(item, yamlPath)
		if err != nil {
			return nil, err
		}
		for endpoint := range strings.SplitSeq(text, ",") {
			endpoint, err = ParseEndpoint(endpoint)
			if err != nil {
				return nil, f.errorAt(item, yamlPath, err.Error())
			}
			endpoints = append(endpoints, endpoint)
		}
	}
	return endpoints, nil
}

// readPath parses a path. It may begin with ~, or be relative to the directory of the configuration file.
func (f *File) readPath(n *yaml.Node, yamlPath string) (string, error) {
	text, err := f.readText(n, yamlPath)
	if err != nil {
		return "", err
	}

	rest, hasTilde := strings.CutPrefix(text, "~")
	inHome := hasTilde && (rest == "" || os.IsPathSeparator(rest[0]))
	if inHome && f.home != "" {
		return filepath.Join(f.home, rest), nil
	}
	if filepath.IsAbs(text) {
		return text, nil
	}
	return filepath.Join(filepath.Dir(f.Path), text), nil
}

// readText parses a value that must be one line of text.
func (f *File) readText(n *yaml.Node, yamlPath string) (string, error) {
	switch {
	case isEmpty(n):
		return "", f.errorAt(n, yamlPath, "missing value")
	case n.Kind != yaml.ScalarNode || strings.ContainsFunc(n.Value, unicode.IsControl):
		return "", f.errorAt(n, yamlPath, "expected a single-line string")
	}
	return n.Value, nil
}

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Tag == "!!null" }

// isEmpty reports whether n is null or the empty string.
func isEmpty(n *yaml.Node) bool { return isNull(n) || (n.Kind == yaml.ScalarNode && n.Value == "") }

func (f *File) errorAt(n *yaml.Node, yamlPath, message string) error {
	if yamlPath == "" {
		return fmt.Errorf("%s:%d: %s", f.Path, n.Line, message)
	}
	return fmt.Errorf("%s:%d: %s: %s", f.Path, n.Line, yamlPath, message)
}

// Names returns the names of all contexts in file order.
func (f *File) Names() []string { return slices.Clone(f.names) }

// Context returns the named context, or the current context if name is empty.
func (f *File) Context(name string) (Context, error) {
	if name == "" {
		name = f.Current
	}
	if name == "" {
		return Context{}, fmt.Errorf("%w: no context is selected; choose one with 'kvctl context use NAME'", ErrUnknown)
	}
	c, ok := f.contexts[name]
	if !ok {
		return Context{}, fmt.Errorf("%w: %q is not in %s, which has %s", ErrUnknown, name, f.Path, orNone(f.names))
	}
	return c, nil
}

func orNone(names []string) string {
	if len(names) == 0 {
		return "none"
	}
	return strings.Join(names, ", ")
}
