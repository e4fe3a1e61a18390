// Package suggest finds what a user meant by a word that a program does not know. It only adds to
// the error: nothing is executed by a guess.
package suggest

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Word maps a command or flag of another tool to the one that does the same here.
type Word struct {
	// Theirs are the words after the program's name, such as "member list". A flag stands last, or
	// alone if it can stand behind any command.
	Theirs string
	// Ours is a whole command line, or only a flag if Theirs is only a flag.
	Ours string
	// Note says how Ours differs from Theirs; empty: it does not.
	Note string
}

// removals are words with the same meaning. Most groups of commands have one of them. If a group has several, the first
// one removes the object as a whole, and not a part of it.
var removals = []string{"remove", "delete", "revoke"}

// Words is the table of a program.
type Words []Word

// SuggestCommand adds a suggestion to the error of a command that does not accept args.
func (w Words) SuggestCommand(err error, cmd *cobra.Command, args []string) error {
	typed := append(commandWords(cmd), args...)
	for n := len(typed); n > 0 && len(args) > 0; n-- {
		if word := w.find(strings.Join(typed[:n], " ")); word != nil {
			return word.add(err)
		}
	}
	if len(args) == 0 {
		return err
	}

	names := slices.Clone(cmd.ValidArgs)
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(append(names, c.Name()), c.Aliases...)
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
	if word := w.find(strings.Join(append(commandWords(cmd), typed), " ")); word != nil {
		return word.add(err)
	}
	if name, _, _ := strings.Cut(unknown.GetSpecifiedShortnames(), "="); len(name) > 2 {
		typed = "--" + name // as in consul, whose long flags have a single dash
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
