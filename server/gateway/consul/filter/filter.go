// Package filter evaluates the expressions that Consul's API accepts as ?filter=, such as
//
//	Service.Tags contains "v2" and not Node.Meta["os"] == "windows"
//
// Parse checks an expression against the entry type, so an unknown field is an error even if there are no entries. Fields
// that are omitted from JSON can be selected only if they have a "filter" struct tag.
//
// Consul uses hashicorp/go-bexpr for this language. That library does not pass the tests of this package: it accepts
// unknown fields when it parses, and fails on selectors that lead through a list, such as Checks.Status.
//
// This package is not a stable API; see docs/internals/formats.md.
package filter

import (
	"fmt"
	"reflect"
)

// maxDepth bounds nested parentheses.
const maxDepth = 100

// Filter selects entries of type T, which is a struct. It is safe for concurrent use.
type Filter[T any] struct {
	root  node
	bytes int
}

// Parse returns the filter of an expression. Its selectors are the names of fields in T.
func Parse[T any](text string) (*Filter[T], error) {
	words, err := splitWords(text)
	if err != nil {
		return nil, err
	}

	p := &parser{words: words, entry: reflect.TypeFor[T]()}
	root, err := p.parseOr(0 /* depth */)
	if err != nil {
		return nil, err
	}
	if w := p.next(); w.kind != endOfText {
		return nil, fmt.Errorf("unexpected %s: 'and' or 'or' joins conditions", w)
	}
	return &Filter[T]{root: root, bytes: p.bytes}, nil
}

// Bytes returns an estimate of the filter's memory.
func (f *Filter[T]) Bytes() int { return f.bytes }

// Match reports whether the expression holds for an entry.
func (f *Filter[T]) Match(entry *T) bool { return f.root.holds(reflect.ValueOf(entry).Elem()) }

// node is a node in the syntax tree of an expression.
type node interface {
	holds(entry reflect.Value) bool
}

type (
	allOf []node                 // and
	anyOf []node                 // or
	notOf struct{ operand node } // not
)

func (operands allOf) holds(entry reflect.Value) bool {
	for _, n := range operands {
		if !n.holds(entry) {
			return false
		}
	}
	return true
}

func (operands anyOf) holds(entry reflect.Value) bool {
	for _, n := range operands {
		if n.holds(entry) {
			return true
		}
	}
	return false
}

func (n notOf) holds(entry reflect.Value) bool { return !n.operand.holds(entry) }
