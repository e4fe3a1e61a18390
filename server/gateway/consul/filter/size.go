package filter

import (
	"fmt"
	"regexp/syntax"
	"strings"
)

const (
	// maxBytes bounds the memory of a filter. Package regexp alone allows 128 MiB for each pattern.
	maxBytes = 1 << 20

	// Estimated sizes of a condition and of the parts of a compiled pattern.
	conditionBytes    = 256
	instructionBytes  = 128
	runeBytes         = 8
	unicodeClassBytes = 16 << 10
)

// addCondition accounts for the memory of a condition before it is compiled. It fails if the filter exceeds maxBytes.
func (p *parser) addCondition(isPattern bool, value string) error {
	p.bytes += conditionBytes
	if isPattern {
		// Parsing already expands classes such as \pL.
		p.bytes += unicodeClassBytes * (strings.Count(value, `\p`) + strings.Count(value, `\P`))
	}
	if isPattern && p.bytes <= maxBytes {
		// A syntax error is reported later, when the pattern is compiled.
		if re, err := syntax.Parse(value, syntax.Perl); err == nil {
			p.bytes += compiledBytes(re)
		}
	}

	if p.bytes > maxBytes {
		return fmt.Errorf("the filter needs more than %d MiB: use fewer conditions or simpler regular expressions", maxBytes>>20)
	}
	return nil
}

// compiledBytes estimates the size of a compiled pattern, in which counted repetitions are expanded.
func compiledBytes(re *syntax.Regexp) int {
	size := instructionBytes + runeBytes*len(re.Rune)
	if re.Op == syntax.OpLiteral {
		size = instructionBytes * len(re.Rune)
	}
	for _, sub := range re.Sub {
		size = min(size+max(re.Min, re.Max, 1)*compiledBytes(sub), maxBytes)
	}
	return size
}
