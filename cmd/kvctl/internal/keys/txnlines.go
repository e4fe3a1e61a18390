package keys

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// This file parses the line-based etcdctl syntax that "kvctl txn" reads without -f. Like the JSON and YAML parsers in
// package jsonapi, it produces a jsonapi.Txn. Blank lines separate the comparisons, the success operations and the failure
// operations:
//
//	version("owner") = "0"
//
//	put owner alice
//
//	get owner

// The parts of a transaction, in input order.
const (
	partIf = iota
	partThen
	partElse
)

// txnPrompts holds the prompt for each part of a transaction.
var txnPrompts = [...]string{
	partIf:   `comparisons, such as mod("key") > "0" (end with a blank line):`,
	partThen: "success operations, such as put key value:",
	partElse: "failure operations:",
}

// readTxnText reads a transaction from stdin, line by line.
func readTxnText(a *cli.App) (*jsonapi.Txn, error) {
	stop := a.LimitInput()
	defer stop()

	lines := newLineReader(a.Stdin)
	prompts := io.Discard
	if cli.IsTerminal(a.Stdin) {
		prompts = a.Stderr
	}

	txn := new(jsonapi.Txn)
	for part, prompt := range txnPrompts {
		fmt.Fprintln(prompts, prompt)
		for {
			line, more, err := lines.next()
			if err != nil {
				return nil, fmt.Errorf("read transaction: %w", err)
			}
			inComparisons := part == partIf && len(txn.If) > 0
			if !more && inComparisons {
				return nil, cli.Usagef("unexpected end of input after the comparisons: expected a blank line followed by operations")
			}
			if !more || line == "" {
				break
			}
			if err := addLine(txn, part, line); err != nil {
				return nil, cli.Usagef("line %d: %w", lines.number, err)
			}
		}
	}
	return txn, nil
}

// lineReader reads lines, and counts them for error messages.
type lineReader struct {
	scanner *bufio.Scanner
	number  int
}

func newLineReader(r io.Reader) *lineReader {
	s := bufio.NewScanner(r)
	s.Buffer(nil, cli.MaxInputBytes)
	return &lineReader{scanner: s}
}

// next returns the next line. ok is false at the end of the input.
func (l *lineReader) next() (line string, ok bool, err error) {
	if !l.scanner.Scan() {
		return "", false, l.scanner.Err()
	}
	l.number++
	return strings.TrimSpace(l.scanner.Text()), true, nil
}

// addLine parses line and appends it to the given part of the transaction.
func addLine(t *jsonapi.Txn, part int, line string) error {
	if part == partIf {
		c, err := parseCompare(line)
		t.If = append(t.If, c)
		return err
	}

	op, err := parseOp(line)
	if part == partThen {
		t.Then = append(t.Then, op)
	} else {
		t.Else = append(t.Else, op)
	}
	return err
}

var errCompareForm = errors.New(`invalid comparison: expected TARGET("KEY") OP "VALUE", ` +
	`where TARGET is value, version, create, mod or lease, and OP is =, !=, < or >`)

// parseCompare parses a compare such as mod("key") > "0".
func parseCompare(line string) (compare jsonapi.Compare, err error) {
	target, rest, ok := strings.Cut(line, "(")
	if !ok {
		return compare, errCompareForm
	}
	key, rest, err := cutWord(rest, ")")
	if err != nil {
		return compare, err
	}
	rest, ok = strings.CutPrefix(strings.TrimSpace(rest), ")")
	if !ok {
		return compare, errCompareForm
	}

	rest = strings.TrimSpace(rest)
	for _, op := range []string{"!=", "=", "<", ">"} {
		if after, ok := strings.CutPrefix(rest, op); ok {
			compare.Op = &op
			rest = strings.TrimSpace(after)
			break
		}
	}
	want, trailing, err := cutWord(rest, "" /* delimiters */)
	if err != nil {
		return compare, err
	}
	if compare.Op == nil || strings.TrimSpace(trailing) != "" || rest == "" {
		return compare, errCompareForm
	}

	compare.Key = &key
	parseNumber := func(to **jsonapi.Unsigned) error {
		n, err := strconv.ParseUint(want, 10, 64)
		if err != nil {
			return fmt.Errorf("%q is not a number", want)
		}
		*to = new(jsonapi.Unsigned(n))
		return nil
	}

	switch strings.TrimSpace(target) {
	case "value", "val":
		compare.Value = &want
		_, numberErr := strconv.ParseFloat(rest, 64)
		if numberErr == nil && (*compare.Op == "<" || *compare.Op == ">") {
			err = fmt.Errorf("%s is a number, but %s compares values byte by byte: quote it if that is intended", rest, *compare.Op)
		}
	case "version", "ver":
		err = parseNumber(&compare.Version)
	case "create", "c":
		err = parseNumber(&compare.CreateRevision)
	case "mod", "m":
		err = parseNumber(&compare.ModRevision)
	case "lease":
		compare.Lease = &want
	default:
		return compare, errCompareForm
	}
	return compare, err
}

var errOpForm = errors.New("invalid operation: expected put KEY VALUE, get KEY, get --prefix P, del KEY, del --prefix P or del --all")

// parseOp parses an operation such as put key value.
func parseOp(line string) (op jsonapi.Op, err error) {
	var words []string
	for rest := strings.TrimSpace(line); rest != ""; rest = strings.TrimSpace(rest) {
		var word string
		word, rest, err = cutWord(rest, "" /* delimiters */)
		if err != nil {
			return op, err
		}
		words = append(words, word)
	}

	switch words[0] {
	case "put":
		if len(words) != 3 {
			return op, errOpForm
		}
		op.Put = &jsonapi.Put{Key: &words[1], Value: &words[2]}

	case "get":
		k, err := parseKeyOrPrefix(words[1:])
		if err != nil {
			return op, err
		}
		if k.Key != nil {
			op.Get = &jsonapi.Get{Key: k.Key}
		} else {
			op.Range = &jsonapi.Range{Keys: jsonapi.Keys{Prefix: k.Prefix}}
		}

	case "del", "delete":
		if len(words) == 2 && words[1] == "--all" {
			return jsonapi.Op{Delete: &jsonapi.Delete{All: true}}, nil
		}
		k, err := parseKeyOrPrefix(words[1:])
		if err != nil {
			return op, err
		}
		op.Delete = &jsonapi.Delete{Key: k.Key, Keys: jsonapi.Keys{Prefix: k.Prefix}}

	default:
		return op, errOpForm
	}
	return op, nil
}

// keyOrPrefix holds either a key or a prefix.
type keyOrPrefix struct{ Key, Prefix *string }

// parseKeyOrPrefix parses the arguments of get and del.
func parseKeyOrPrefix(args []string) (keyOrPrefix, error) {
	switch {
	case len(args) == 1 && args[0] != "--prefix":
		return keyOrPrefix{Key: &args[0]}, nil
	case len(args) == 2 && args[0] == "--prefix":
		return keyOrPrefix{Prefix: &args[1]}, nil
	case len(args) == 2 && args[1] == "--prefix": // etcdctl accepts this order, too
		return keyOrPrefix{Prefix: &args[0]}, nil
	}
	return keyOrPrefix{}, errOpForm
}

// cutWord splits text after its first word. A word is either a Go string literal, or extends to the next space or
// character in delimiters.
func cutWord(text, delimiters string) (word, rest string, err error) {
	text = strings.TrimLeftFunc(text, unicode.IsSpace)
	if strings.HasPrefix(text, `"`) || strings.HasPrefix(text, "`") {
		quoted, err := strconv.QuotedPrefix(text)
		if err != nil {
			return "", "", fmt.Errorf("missing closing quote: %s", text)
		}
		word, err = strconv.Unquote(quoted)
		return word, text[len(quoted):], err
	}

	i := strings.IndexFunc(text, func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(delimiters, r) })
	if i < 0 {
		i = len(text)
	}
	return text[:i], text[i:], nil
}
