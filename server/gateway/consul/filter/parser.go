package filter

import (
	"errors"
	"fmt"
	"reflect"
)

// parser is a recursive descent parser. From lowest to highest, the operator precedence is "or", "and", "not".
type parser struct {
	words []word
	entry reflect.Type
	bytes int // memory of the conditions so far
}

// peek returns the i-th word from the current position.
func (p *parser) peek(i int) word {
	if i >= len(p.words) {
		return word{}
	}
	return p.words[i]
}

func (p *parser) next() word {
	w := p.peek(0)
	if w.kind != endOfText {
		p.words = p.words[1:]
	}
	return w
}

// accept skips the given words if they come next, and reports whether they do.
func (p *parser) accept(words ...string) bool {
	for i, text := range words {
		if !p.peek(i).is(text) {
			return false
		}
	}
	p.words = p.words[len(words):]
	return true
}

func (p *parser) parseOr(depth int) (node, error) {
	var operands anyOf
	for {
		n, err := p.parseAnd(depth)
		if err != nil {
			return nil, err
		}
		operands = append(operands, n)
		if !p.accept("or") {
			return operands, nil
		}
	}
}

func (p *parser) parseAnd(depth int) (node, error) {
	var operands allOf
	for {
		n, err := p.parseNot(depth)
		if err != nil {
			return nil, err
		}
		operands = append(operands, n)
		if !p.accept("and") {
			return operands, nil
		}
	}
}

func (p *parser) parseNot(depth int) (node, error) {
	negated := false
	for p.accept("not") {
		negated = !negated
	}
	n, err := p.parseOperand(depth)
	if negated && err == nil {
		n = notOf{n}
	}
	return n, err
}

// parseOperand parses a condition, or an expression in parentheses.
func (p *parser) parseOperand(depth int) (node, error) {
	if !p.accept("(") {
		return p.parseCondition()
	}
	if depth == maxDepth {
		return nil, fmt.Errorf("more than %d nested parentheses", maxDepth)
	}

	n, err := p.parseOr(depth + 1)
	if err == nil && !p.accept(")") {
		err = errors.New("Unmatched parentheses") //nolint:staticcheck // Consul's text
	}
	return n, err
}

func (p *parser) parseCondition() (node, error) {
	left := p.next()
	if left.kind != bareWord && left.kind != quotedWord {
		return nil, fmt.Errorf("unexpected %s: expected a condition such as Service == \"web\"", left)
	}

	for _, spelling := range operators {
		if !p.accept(spelling.words...) {
			continue
		}

		c := condition{operator: spelling.operator, negated: spelling.negated}
		selector, value := left, word{}
		if spelling.operator != opIsEmpty {
			value = p.next()
			if value.kind != bareWord && value.kind != quotedWord {
				return nil, fmt.Errorf("unexpected %s after %q", value, spelling.words[len(spelling.words)-1])
			}
		}
		if spelling.valueFirst {
			selector, value = value, left
		}

		if err := p.addCondition(spelling.operator == opMatches, value.text); err != nil {
			return nil, err
		}
		return &c, c.resolveSelector(p.entry, selector, value.text)
	}
	return nil, fmt.Errorf("unexpected %s after %s: use ==, !=, in, contains, matches or 'is empty'", p.peek(0), left)
}
