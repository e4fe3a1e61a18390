package arch

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"strconv"
	"testing"
)

var (
	// formattedCommand matches a format with a command into which a text is inserted.
	formattedCommand = regexp.MustCompile("\\b(kvctl [a-z]|kvd (start|dev) |chmod )[^'`;:]*'?%[+#]?[sqv]")
	// unfinishedCommand matches a text that ends within a command, so that something may be appended to it.
	unfinishedCommand = regexp.MustCompile("\\b(kvctl [a-z]|kvd (start|dev) |chmod )[^'`;:]*['\"]?$")
)

// TestAdvisedCommandsAreQuoted: users paste the commands that messages recommend. Names in such a command must be
// quoted by package shell, because another user may have chosen them.
func TestAdvisedCommandsAreQuoted(t *testing.T) {
	for _, f := range sources(t) {
		if f.isTest || isUnder(f.dir, "test") || ast.IsGenerated(f.ast) {
			continue
		}
		for _, pos := range unquotedAdvice(f.ast) {
			t.Errorf("%s: a name is inserted into a command: use shell.Command", fset.Position(pos))
		}
	}
}

// TestUnquotedAdvice: unquotedAdvice finds the bad commands, and no others.
func TestUnquotedAdvice(t *testing.T) {
	const source = `package p
var bad = []string{
	fmt.Sprintf("run 'kvctl node keep %s'", name),
	"run kvctl node keep " + name,
	"run ` + "`kvctl node keep \" + name + \"`" + `",
	"see " + "kvctl node " + "keep '" + name,
	fmt.Sprintf("kvctl del --prefix '%s'", name),
}
var good = []string{
	fmt.Sprintf("%s: 'kvctl node list' shows %s and %d", name, name, 1),
	fmt.Sprintf("kvctl policy set --replicas %d", 3),
	"run " + shell.Command("kvctl node keep", name),
	"run kvctl upgrade finish --without=" + shell.Word(name) + "'",
	"kvctl node" + " list",
}`

	parsed, err := parser.ParseFile(fset, "advice.go", source, 0)
	if err != nil {
		t.Fatal(err)
	}

	for i, pos := range unquotedAdvice(parsed) {
		if line := fset.Position(pos).Line; line != i+3 || line > 7 {
			t.Errorf("found line %d as number %d", line, i+1)
		}
	}
	if n := len(unquotedAdvice(parsed)); n != 5 {
		t.Errorf("found %d lines, want 5", n)
	}
}

// unquotedAdvice returns the positions of commands with names that are not quoted by package shell.
func unquotedAdvice(f *ast.File) (found []token.Pos) {
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.BasicLit:
			if formattedCommand.MatchString(textOf(n)) {
				found = append(found, n.Pos())
			}
		case *ast.BinaryExpr:
			if n.Op == token.ADD && unfinishedCommand.MatchString(textOf(n.X)) && textOf(n.Y) == "" && !isShellCall(n.Y) {
				found = append(found, n.Y.Pos())
			}
		}
		return true
	})
	return found
}

// textOf returns the value of a string literal, or the constant end of a concatenation.
func textOf(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.BasicLit:
		text, _ := strconv.Unquote(e.Value)
		return text
	case *ast.BinaryExpr:
		if end := textOf(e.Y); end != "" {
			return textOf(e.X) + end
		}
	}
	return ""
}

// isShellCall reports whether an expression is a call of package shell.
func isShellCall(e ast.Expr) bool {
	call, ok := e.(*ast.CallExpr)
	if !ok {
		return false
	}
	sel, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return false
	}
	pkg, ok := sel.X.(*ast.Ident)
	return ok && pkg.Name == "shell"
}
