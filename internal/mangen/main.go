// Command mangen writes a man page for each command in a page of docs/reference.
//
// Those pages hold the exact --help output, so the binaries need no man page generator of their own.
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

var (
	// commandPattern matches a command's heading and help text.
	commandPattern = regexp.MustCompile("(?ms)^###? ([a-z0-9 -]+)\n\n```\n(.*?)\n```$")
	// sectionPattern matches the title of a help section.
	sectionPattern = regexp.MustCompile(`^[A-Z][\w ,-]*:$`)
	// itemPattern matches the first line of a flag or subcommand. Continuation lines are indented further.
	itemPattern = regexp.MustCompile(`^ {2,6}(\S.*?)(?: {2,}(.*))?$`)

	// escaper keeps roff from interpreting characters or replacing them with typographic ones.
	escaper = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`, "^", `\(ha`, "~", `\(ti`)
)

func main() {
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: mangen VERSION REFERENCE_PAGE OUTPUT_DIR")
		os.Exit(2)
	}
	if err := generate(os.Args[1], os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "mangen:", err)
		os.Exit(1)
	}
}

func generate(version, reference, dir string) error {
	text, err := os.ReadFile(reference)
	if err != nil {
		return err
	}
	commands := commandPattern.FindAllStringSubmatch(string(text), -1)
	if len(commands) == 0 {
		return fmt.Errorf("%s contains no commands: run 'make docs'", reference)
	}

	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, match := range commands {
		command, help := match[1], match[2]
		path := filepath.Join(dir, pageName(command)+".1")
		page := render(version, command, help)
		if err := os.WriteFile(path, []byte(page), 0o644); err != nil {
			return err
		}
	}
	return nil
}

func pageName(command string) string { return strings.ReplaceAll(command, " ", "-") }

// render converts the help text of a command to roff.
func render(version, command, help string) string {
	description, rest, _ := strings.Cut(help, "\n\nUsage:\n")
	usage, sections, _ := strings.Cut(rest, "\n\n")
	oneLine := strings.Join(strings.Fields(description), " ")
	summary, _, _ := strings.Cut(oneLine+" ", ". ") // the first sentence

	page := fmt.Sprintf(".TH %s 1 \"\" \"kvd %s\" \"kvd Manual\"\n.nh\n.ad l\n", strings.ToUpper(pageName(command)), version)
	page += ".SH NAME\n" + pageName(command) + ` \- ` + escaper.Replace(summary) + "\n"
	page += ".SH SYNOPSIS\n" + renderText(usage, false /* isList */)
	page += ".SH DESCRIPTION\n" + renderText(description, false /* isList */)

	isList := false
	for block := range strings.SplitSeq(sections, "\n\n") {
		if title, body, _ := strings.Cut(block, "\n"); sectionPattern.MatchString(title) {
			isList = title != "Examples:" && title != "Aliases:"
			page += ".SH " + strings.ToUpper(strings.TrimSuffix(title, ":")) + "\n" + renderText(body, isList)
		} else if block != "" {
			page += ".PP\n" + renderText(block, isList)
		}
	}

	page += ".SH SEE ALSO\n"
	if binary, _, ok := strings.Cut(command, " "); ok {
		page += ".BR " + binary + " (1)\n.PP\n"
	}
	return page + "The manual is in /usr/share/doc/kvd/docs, or in the docs directory of the release archive.\n"
}

// renderText reflows paragraphs. Indented lines are list items if isList is set, and preformatted otherwise.
func renderText(text string, isList bool) string {
	var out strings.Builder
	for line := range strings.SplitSeq(text, "\n") {
		switch item := itemPattern.FindStringSubmatch(line); {
		case line == "":
			out.WriteString(".PP\n")
		case isList && item != nil:
			out.WriteString(".TP\n.B\n" + literal(item[1]) + literal(item[2]))
		case !isList && line[0] == ' ':
			out.WriteString(".nf\n" + literal(line) + ".fi\n")
		default:
			out.WriteString(literal(strings.TrimSpace(line)))
		}
	}
	return out.String()
}

// literal returns a roff text line. The zero-width prefix keeps a leading dot from starting a request.
func literal(line string) string { return `\&` + escaper.Replace(line) + "\n" }
