package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/suggest"
)

// fileValue is the value of a setting in the configuration file.
type fileValue struct {
	text   string
	origin string // file, line and setting name, for error messages
}

// parseFile parses the configuration file, a YAML mapping from settings to scalars. initial-cluster may also be a mapping
// from names to addresses.
func parseFile(path string, data []byte) (map[string]fileValue, error) {
	if len(bytes.TrimSpace(data)) == 0 {
		return nil, fmt.Errorf("%s is empty: add settings to it, or omit --config to use the defaults", path)
	}
	root, err := singleDocument(path, data)
	if root == nil || err != nil {
		return nil, err // a file that has only comments is valid
	}
	if root.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("%s:%d: expected 'setting: value' pairs", path, root.Line)
	}

	known := map[string]bool{}
	for _, s := range settings {
		known[s.name] = true
	}

	values := map[string]fileValue{}
	var errs []error
	// A mapping node's content alternates between keys and values.
	for i := 0; i < len(root.Content); i += 2 {
		key, node := root.Content[i], root.Content[i+1]
		origin := fmt.Sprintf("%s:%d: %s", path, key.Line, key.Value)
		if !known[key.Value] {
			err := fmt.Errorf("%s: unknown setting", origin)
			names := slices.Sorted(maps.Keys(known))
			errs = append(errs, suggest.AddSimilarName(err, key.Value, names))
			continue
		}
		if _, duplicate := values[key.Value]; duplicate {
			errs = append(errs, fmt.Errorf("%s: duplicate setting", origin))
			continue
		}

		text, err := nodeText(key.Value, node)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", origin, err))
			continue
		}
		values[key.Value] = fileValue{text: text, origin: origin}
	}
	return values, errors.Join(errs...)
}

// singleDocument returns the file's only YAML document, or nil if there is none. It ignores empty documents, which tools
// leave between "---" separators when they concatenate files. Multiple non-empty documents are an error, because they
// could contradict each other.
func singleDocument(path string, data []byte) (*yaml.Node, error) {
	dec := yaml.NewDecoder(bytes.NewReader(data))
	var only *yaml.Node
	for {
		var doc yaml.Node
		switch err := dec.Decode(&doc); {
		case errors.Is(err, io.EOF):
			return only, nil
		case err != nil:
			return nil, fmt.Errorf("%s: %w", path, err)
		case doc.Content[0].Tag == "!!null":
			// Skip the empty document.
		case only != nil:
			return nil, fmt.Errorf("%s:%d: unexpected second document: put all settings in one YAML document, without a --- separator",
				path, doc.Content[0].Line)
		default:
			only = doc.Content[0]
		}
	}
}

// nodeText converts a YAML value to the text that the setting's flag would take.
func nodeText(name string, node *yaml.Node) (string, error) {
	switch {
	case node.Kind == yaml.ScalarNode && node.Tag != "!!null":
		return node.Value, nil
	case node.Kind == yaml.MappingNode && name == "initial-cluster":
		parts := make([]string, 0, len(node.Content)/2)
		for i := 0; i < len(node.Content); i += 2 {
			parts = append(parts, node.Content[i].Value+"="+node.Content[i+1].Value)
		}
		return strings.Join(parts, ","), nil
	case node.Kind == yaml.ScalarNode:
		return "", errors.New("missing value")
	default:
		return "", errors.New("the value must be a scalar")
	}
}
