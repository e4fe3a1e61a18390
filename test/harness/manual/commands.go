package manual

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Program is kvd or kvctl.
type Program struct {
	// Reference is the page with the help of all commands.
	Reference string
	// NewRoot returns commands whose flags have not been set.
	NewRoot func() *cobra.Command
	// RewriteArgs is what the program does with its arguments before it parses them. It may be nil.
	RewriteArgs func(root *cobra.Command, args []string) []string
}

// shellWord matches one argument with its quotes.
const shellWord = `(?:'[^']*'|"[^"]*"|\$\([^)]*\)|[^\s'"|;&<>#)])+`

var (
	shellWordRE = regexp.MustCompile(shellWord)
	argumentsRE = regexp.MustCompile(`^(?: +` + shellWord + `)*`)
	// placeholderRE matches a value that the reader or the shell replaces, such as DIR or $TOKEN.
	placeholderRE = regexp.MustCompile(`\$|\b[A-Z]+\b`)
	examplesRE    = regexp.MustCompile(`(?m)^Examples:\n(?:(?:  .*)?\n)+`)
	aliasesRE     = regexp.MustCompile(`(?m)^Aliases:\n  (.*)`)
	flagRE        = regexp.MustCompile(`(?m)^  (?:(-\w),|   ) (--[\w-]+)`)
)

// CheckCommands checks that the program has all commands, aliases and flags of its reference page, and that it parses the
// command lines of the guides and of the examples in its help. It runs none of them.
func (m *Manual) CheckCommands(p Program) {
	m.t.Helper()
	results := Results{}
	checkBlock := func(block string) {
		for _, line := range p.commandLines(block) {
			results[line] = p.parse(line, true /* isComplete */)
		}
	}

	for _, page := range m.Guides() {
		for _, block := range CodeBlocks(page, "", "sh") {
			checkBlock(block)
		}
		for _, line := range p.commandLines(strings.Join(CodeSpans(page), "\n")) {
			if _, checked := results[line]; !checked {
				results[line] = p.parse(line, false /* isComplete */)
			}
		}
	}

	for _, section := range regexp.MustCompile(`(?m)^##+ `).Split(m.Files(p.Reference)[p.Reference], -1)[1:] {
		command, help, _ := strings.Cut(section, "\n")
		checkBlock(examplesRE.FindString(help))
		results["command "+command] = p.find(command, "" /* flag */)
		if match := aliasesRE.FindStringSubmatch(help); match != nil {
			parent := command[:strings.LastIndex(command, " ")+1]
			for alias := range strings.SplitSeq(match[1], ", ") {
				results["command "+parent+alias] = p.find(parent+alias, "" /* flag */)
			}
		}
		for _, match := range flagRE.FindAllStringSubmatch(help, -1) {
			for _, flag := range strings.Fields(match[1] + " " + match[2]) {
				results["flag "+flag+" of "+command] = p.find(command, flag)
			}
		}
	}
	m.Report(results)
}

// commandLines returns the program's invocations in a shell script, including those in pipelines and in "sh -c".
func (p Program) commandLines(script string) (lines []string) {
	name := p.NewRoot().Name()
	script = strings.ReplaceAll(script, "\\\n", "")
	for _, match := range regexp.MustCompile(`(?m)(?:^|[|;(']|\$ |&&| -- |\bdo ) *`+name+` `).FindAllStringIndex(script, -1) {
		arguments := argumentsRE.FindString(script[match[1]-1:])
		lines = append(lines, unwrap(name+arguments))
	}
	return lines
}

// newRoot also adds the help command, which cobra otherwise adds only when it executes one.
func (p Program) newRoot() *cobra.Command {
	root := p.NewRoot()
	root.InitDefaultHelpCmd()
	return root
}

// allFlags returns the flags of a command, including inherited and built-in ones.
func allFlags(cmd *cobra.Command) *pflag.FlagSet {
	cmd.InitDefaultHelpFlag()
	cmd.InitDefaultVersionFlag()
	return cmd.Flags()
}

// find returns an error if a command is missing, or its flag unless that is empty.
func (p Program) find(command, flag string) error {
	cmd, rest, err := p.newRoot().Find(strings.Fields(command)[1:])
	if err != nil || len(rest) > 0 {
		return errors.New("there is no such command")
	}
	if flag == "" {
		return nil
	}
	return allFlags(cmd).ParseAll([]string{flag, "VALUE"}, func(*pflag.Flag, string) error { return nil })
}

// parse parses a command line. Unless it is complete, as in a code block, it may lack its arguments or its last flag's value.
func (p Program) parse(line string, isComplete bool) error {
	var args []string
	for _, word := range shellWordRE.FindAllString(line, -1)[1:] {
		if word != "..." {
			args = append(args, strings.Trim(word, `'"`))
		}
	}
	root := p.newRoot()
	if p.RewriteArgs != nil {
		args = p.RewriteArgs(root, args)
	}
	cmd, args, err := root.Find(args)
	if err != nil {
		return err
	}

	flags := allFlags(cmd)
	err = flags.ParseAll(args, func(f *pflag.Flag, value string) error {
		if placeholderRE.MatchString(value) {
			f.Changed = true
			return nil
		}
		return flags.Set(f.Name, value)
	})
	if _, lacksValue := errors.AsType[*pflag.ValueRequiredError](err); lacksValue && !isComplete {
		return nil
	}
	if err != nil {
		return err
	}

	if flags.NArg() == 0 && !isComplete {
		return nil
	}
	if err := errors.Join(cmd.ValidateArgs(flags.Args()), cmd.ValidateRequiredFlags(), cmd.ValidateFlagGroups()); err != nil {
		return fmt.Errorf("%s: %w", cmd.CommandPath(), err)
	}
	return nil
}
