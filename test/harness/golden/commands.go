package golden

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// CheckCommands fails the test if a program lacks a command or flag that a release had (see ReleasedNames). Hidden
// ones count, too, because scripts still use deprecated commands.
func CheckCommands(t testing.TB, root *cobra.Command, releases []string) {
	t.Helper()
	for _, line := range ReleasedNames(t, "commands.txt", releases, commandsOf(root)) {
		path, flag, _ := strings.Cut(line, " --")
		name, short, _ := strings.Cut(flag, " -")
		cmd, rest, err := root.Find(strings.Fields(path)[1:])
		if err != nil || len(rest) > 0 {
			t.Errorf("%s is gone: users' scripts fail", path)
		} else if f := cmd.Flag(name); name != "" && (f == nil || (short != "" && f.Shorthand != short)) {
			t.Errorf("%s is gone: users' scripts fail", line)
		}
	}
}

// commandsOf returns the names of a command, its aliases, its flags and its subcommands.
func commandsOf(cmd *cobra.Command) []string {
	names := []string{cmd.CommandPath()}
	for _, alias := range cmd.Aliases {
		names = append(names, strings.TrimSuffix(cmd.CommandPath(), cmd.Name())+alias)
	}
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		line := cmd.CommandPath() + " --" + f.Name
		if f.Shorthand != "" {
			line += " -" + f.Shorthand
		}
		names = append(names, line)
	})
	for _, c := range cmd.Commands() {
		names = append(names, commandsOf(c)...)
	}
	return names
}
