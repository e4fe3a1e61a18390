package cli

import (
	"fmt"
	"runtime"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/release"
)

// Version returns the kvctl version.
func (a *App) Version() string { return a.Program.Version }

func (a *App) newVersionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the kvctl version and commit (see 'kvctl status' for node versions)",
		Args:  UsageArgs(cobra.NoArgs),
		RunE:  func(*cobra.Command, []string) error { return a.printOwnVersion() },
	}
}

// addVersionFlag adds --version as an alias for the version command.
func (a *App) addVersionFlag(root *cobra.Command) {
	showVersion := root.Flags().BoolP("version", "v", false, "print the kvctl version")
	runRoot := root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if *showVersion {
			return a.printOwnVersion()
		}
		return runRoot(cmd, args)
	}
}

func (a *App) printOwnVersion() error {
	info := struct {
		Version  string `json:"version"`
		Go       string `json:"go"`
		Platform string `json:"platform"`
		Commit   string `json:"commit,omitempty"`
	}{
		Version:  a.Version(),
		Go:       runtime.Version(),
		Platform: runtime.GOOS + "/" + runtime.GOARCH,
		Commit:   release.Commit(),
	}

	headers := []string{"VERSION", "GO", "PLATFORM", "COMMIT"}
	cells := []any{info.Version, info.Go, info.Platform, OrDash(info.Commit)}
	text := fmt.Sprintf("kvctl %s %s %s\n%s", info.Version, info.Go, info.Platform, release.CommitLine())
	return a.PrintRow(info, headers, cells, strings.TrimSuffix(text, "\n"))
}
