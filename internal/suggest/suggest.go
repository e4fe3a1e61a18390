// Package suggest adds "did you mean" hints to errors about unknown commands, flags and names. A suggestion is never
// executed.
package suggest

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Word maps a command or flag of another tool to its kvd equivalent.
type Word struct {
	// Theirs are the words after the binary's name, such as "member list". A flag comes last, or alone if it applies to every
	// command.
	Theirs string
	// Ours is a whole command line, or only a flag if Theirs is only a flag.
	Ours string
	// Note explains how Ours differs from Theirs. It is empty if they are equivalent.
	Note string
}

// removals are synonyms, and most command groups use one of them. If a group uses several, the first removes the whole
// object rather than a part of it.
var removals = []string{"remove", "delete", "revoke"}

// Words is the translation table of one binary.
type Words []Word

// SuggestCommand adds a suggestion to the error of a command that does not accept args.
func (w Words) SuggestCommand(err error, cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return err
	}

	// Look for the longest prefix of the command line that is another tool's command.
	typed := append(commandWords(cmd), args...)
	for n := len(typed); n > 0; n-- {
		if word := w.find(strings.Join(typed[:n], " ")); word != nil {
			return word.add(err)
		}
	}

	names := slices.Clone(cmd.ValidArgs)
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
			names = append(names, c.Aliases...)
		}
	}

	if slices.Contains(removals, args[0]) {
		for _, word := range removals {
			if slices.Contains(names, word) {
				return didYouMean(err, cmd.CommandPath()+" "+word)
			}
		}
	}

	for i := range names {
		names[i] = cmd.CommandPath() + " " + names[i]
	}
	return AddSimilarName(err, cmd.CommandPath()+" "+args[0], names)
}

// SuggestFlag adds a suggestion to the error about an unknown flag of a command.
func (w Words) SuggestFlag(err error, cmd *cobra.Command) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return err
	}
	// The flag may belong to an unknown subcommand, which is the actual mistake.
	if cmd.HasSubCommands() {
		if err := cmd.ValidateArgs(cmd.Flags().Args()); err != nil {
			return err
		}
	}

	typed := "--" + unknown.GetSpecifiedName()
	if unknown.GetSpecifiedShortnames() != "" {
		typed = typed[1:]
	}
	commandLine := strings.Join(append(commandWords(cmd), typed), " ")
	if word := w.find(commandLine); word != nil {
		return word.add(err)
	}
	if name, _, _ := strings.Cut(unknown.GetSpecifiedShortnames(), "="); len(name) > 2 {
		// Treat it as a long flag with a single dash, as Consul writes them.
		typed = "--" + name
	}

	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { // includes the inherited flags
		if !f.Hidden {
			names = append(names, "--"+f.Name)
		}
	})
	if word := w.find(typed); word != nil && cmd.Flags().Lookup(strings.TrimPrefix(word.Ours, "--")) != nil {
		return word.add(err)
	}
	return AddSimilarName(err, typed, names)
}

// AddSimilarName adds a suggestion to the error about a mistyped name, if one of names was probably meant.
func AddSimilarName(err error, typed string, names []string) error {
	if near := Nearest(typed, names); near != "" {
		return didYouMean(err, near)
	}
	return err
}

// commandWords returns the words of a command after the program's name.
func commandWords(cmd *cobra.Command) []string { return strings.Fields(cmd.CommandPath())[1:] }

func (w Words) find(typed string) *Word {
	for i := range w {
		if strings.EqualFold(w[i].Theirs, typed) {
			return &w[i]
		}
	}
	return nil
}

func (w *Word) add(err error) error {
	err = didYouMean(err, w.Ours)
	if w.Note != "" {
		return fmt.Errorf("%w (%s)", err, w.Note)
	}
	return err
}

func didYouMean(err error, meant string) error {
	return fmt.Errorf("%w: did you mean '%s'?", err, meant)
}
