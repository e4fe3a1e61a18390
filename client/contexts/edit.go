package contexts

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/fsync"
)

// Set adds or replaces the named context.
func (f *File) Set(name string, c Context) error {
	if name == "" || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return fmt.Errorf("invalid context name %q", name)
	}

	node := &yaml.Node{Kind: yaml.MappingNode}
	endpoints := findOrAddValue(node, endpointsKey)
	*endpoints = yaml.Node{Kind: yaml.SequenceNode}
	for _, e := range c.Endpoints {
		endpoints.Content = append(endpoints.Content, scalar(e))
	}
	setPath := func(key, path string) {
		if path != "" {
			*findOrAddValue(node, key) = *scalar(path)
		}
	}
	setPath(caKey, c.CA)
	setPath(tlsDirKey, c.TLSDir)
	setPath(tokenFileKey, c.TokenFile)

	*findOrAddValue(f.contextsNode(), name) = *node
	return f.reparse()
}

// SetCurrent selects the context that is used by default.
func (f *File) SetCurrent(name string) error {
	if _, err := f.Context(name); err != nil {
		return err
	}
	*findOrAddValue(f.root, currentKey) = *scalar(name)
	return f.reparse()
}

// Remove removes a context. Removing the current context leaves none selected.
func (f *File) Remove(name string) error {
	if _, err := f.Context(name); err != nil {
		return err
	}
	contexts := f.contextsNode()
	i := indexOf(contexts, name)
	contexts.Content = slices.Delete(contexts.Content, i, i+2) // key and value
	if f.Current == name {
		findOrAddValue(f.root, currentKey).SetString("")
	}
	return f.reparse()
}

// reparse updates the fields of f after a change of its YAML nodes. It fails if Load would reject the result.
func (f *File) reparse() error {
	data, err := f.encode()
	if err != nil {
		return err
	}
	parsed, err := parse(f.Path, f.home, data)
	if err == nil {
		*f = *parsed
	}
	return err
}

func (f *File) encode() ([]byte, error) {
	var out bytes.Buffer
	enc := yaml.NewEncoder(&out)
	enc.SetIndent(2)
	err := enc.Encode(f.doc)
	return out.Bytes(), errors.Join(err, enc.Close())
}

// Save writes the file with owner-only permissions.
func (f *File) Save() error {
	data, err := f.encode()
	if err != nil {
		return err
	}

	path := f.Path
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target // replace the file, not a link to it
	}
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return fsync.ReplaceFiles(dir, fsync.File{Name: filepath.Base(path), Data: data, Mode: 0o600})
}

func scalar(s string) *yaml.Node {
	n := new(yaml.Node)
	n.SetString(s)
	return n
}

// findOrAddValue returns the value of a key in a mapping, and adds the key if it is missing.
func findOrAddValue(mapping *yaml.Node, key string) *yaml.Node {
	if i := indexOf(mapping, key); i >= 0 {
		return mapping.Content[i+1]
	}
	mapping.Content = append(mapping.Content, scalar(key), new(yaml.Node))
	return mapping.Content[len(mapping.Content)-1]
}

// contextsNode returns the mapping from names to contexts.
func (f *File) contextsNode() *yaml.Node {
	contexts := findOrAddValue(f.root, contextsKey)
	if contexts.Kind != yaml.MappingNode {
		*contexts = yaml.Node{Kind: yaml.MappingNode}
	}
	return contexts
}

// indexOf returns the index of a key in mapping.Content, or -1. Its value is the next node.
func indexOf(mapping *yaml.Node, key string) int {
	for i := 0; i < len(mapping.Content); i += 2 {
		if mapping.Content[i].Value == key {
			return i
		}
	}
	return -1
}
