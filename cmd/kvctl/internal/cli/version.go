package cli

import (
	"fmt"
	"runtime"

	"github.com/spf13/cobra"
)

// Version returns the kvctl version.
func (a *App) Version() string { return a.Program.Version }

func (a *App) newVersionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the kvctl version (see 'kvctl status' for node versions)",
		Args:  UsageArgs(cobra.NoArgs),
		RunE:  func(*cobra.Command, []string) error { return a.printOwnVersion() },
	}
}

// addVersionFlag adds --version as an alternative to the command version.
func (a *App) addVersionFlag(root *cobra.Command) {
	wanted := root.Flags().BoolP("version", "v", false, "print the kvctl version")
	otherwise := root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if *wanted {
			return a.printOwnVersion()
		}
		return otherwise(cmd, args)
	}
}

func (a *App) printOwnVersion() error {
	version, platform := a.Version(), runtime.GOOS+"/"+runtime.GOARCH
	return a.PrintRow(struct {
		Version  string `json:"version"`
		Go       string `json:"go"`
		Platform string `json:"platform"`
	}{version, runtime.Version(), platform},
		[]string{"VERSION", "GO", "PLATFORM"}, []any{version, runtime.Version(), platform},
		fmt.Sprintf("kvctl %s %s %s", version, runtime.Version(), platform))
}
