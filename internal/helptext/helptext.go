// Package helptext renders the help of cobra commands, with grouped commands and flags, wrapped to the terminal.
package helptext

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/term"
)

const (
	// defaultWidth applies when the output is not a terminal, but may end up in one through a pager or kubectl exec.
	defaultWidth = 80
	// Help is hard to read outside these bounds, whatever the size of the terminal.
	minWidth = 40
	maxWidth = 120

	// flagGroupKey is the annotation that holds a flag's group title and, on a command, all titles, one per line.
	flagGroupKey = "helptext.group"
)

// Width returns the width to which help written to w is wrapped. columns is the value of $COLUMNS, which overrides the
// terminal size if it is valid.
func Width(w io.Writer, columns string) int {
	width, _ := strconv.Atoi(columns)
	if f, ok := w.(*os.File); ok && width <= 0 {
		width, _, _ = term.GetSize(int(f.Fd()))
	}
	if width <= 0 {
		return defaultWidth
	}
	return min(max(width, minWidth), maxWidth)
}

// Install makes root and its subcommands print their help with Render.
func Install(root *cobra.Command, width int) {
	root.SetHelpFunc(func(cmd *cobra.Command, _ []string) {
		fmt.Fprint(cmd.OutOrStdout(), Render(cmd, width))
	})
}

// GroupFlags lists the named flags of cmd under a title. Groups appear in the order of their first call.
// It panics if a flag does not exist.
func GroupFlags(cmd *cobra.Command, title string, names ...string) {
	for _, name := range names {
		if err := cmd.Flags().SetAnnotation(name, flagGroupKey, []string{title}); err != nil {
			panic(err)
		}
	}

	if cmd.Annotations == nil {
		cmd.Annotations = map[string]string{}
	}
	if !slices.Contains(flagGroups(cmd), title) {
		cmd.Annotations[flagGroupKey] += title + "\n"
	}
}

// flagGroups returns the titles of the flag groups of cmd. The last one is empty, and stands for ungrouped flags.
func flagGroups(cmd *cobra.Command) []string {
	return strings.Split(cmd.Annotations[flagGroupKey], "\n")
}

// Render returns the help of cmd. Usage lines and examples are never wrapped, so that they can be copied.
func Render(cmd *cobra.Command, width int) string {
	description := cmd.Long
	if description == "" {
		description = cmd.Short + "."
	}

	help := Wrap(description, width) + section("Usage", usage(cmd))
	if len(cmd.Aliases) > 0 {
		help += section("Aliases", "  "+cmd.NameAndAliases())
	}
	help += section("Examples", cmd.Example) + Commands(cmd, width)

	for _, title := range flagGroups(cmd) {
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		flags.SortFlags = false
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if strings.Join(f.Annotations[flagGroupKey], "") == title {
				flags.AddFlag(f)
			}
		})
		if title == "" {
			title = "Flags"
		}
		help += section(title, flags.FlagUsagesWrapped(width))
	}
	help += section("Global Flags", cmd.InheritedFlags().FlagUsagesWrapped(width))

	if cmd.HasAvailableSubCommands() {
		help += "\n" + Wrap(`Use "`+cmd.CommandPath()+` [command] --help" for more information about a command.`, width)
	}
	return help
}

func usage(cmd *cobra.Command) string {
	lines := ""
	if cmd.Runnable() {
		lines += "  " + cmd.UseLine() + "\n"
	}
	if cmd.HasAvailableSubCommands() {
		lines += "  " + cmd.CommandPath() + " [command]\n"
	}
	return lines
}

// Commands lists the subcommands of cmd by cobra group. Each section starts with an empty line.
func Commands(cmd *cobra.Command, width int) string {
	ungrouped := &cobra.Group{Title: "Commands"}
	if len(cmd.Groups()) > 0 {
		ungrouped.Title = "Other Commands"
	}
	groups := append(slices.Clone(cmd.Groups()), ungrouped)

	var list strings.Builder
	for _, group := range groups {
		var rows strings.Builder
		for _, c := range cmd.Commands() {
			listed := c.IsAvailableCommand() || c.Name() == "help"
			if c.GroupID == group.ID && listed {
				nameColumn := fmt.Sprintf("  %-*s  ", c.NamePadding(), c.Name())
				rows.WriteString(fill(nameColumn, c.Short, width))
			}
		}
		list.WriteString(section(group.Title, rows.String()))
	}
	return list.String()
}

func section(title, body string) string {
	if body == "" {
		return ""
	}
	return "\n" + title + ":\n" + strings.TrimRight(body, "\n") + "\n"
}
