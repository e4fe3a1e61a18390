package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/shell"
)

const (
	// completionTimeout bounds how long a shell waits after Tab.
	completionTimeout = time.Second
	// maxCompletions limits the number of candidates. Beyond it, none are returned: given a truncated list, the shell might
	// complete a common prefix that the omitted names do not share.
	maxCompletions = 1000
)

func (a *App) newCompletion() *cobra.Command {
	return &cobra.Command{
		Use:   "completion bash|zsh|fish|powershell",
		Short: "Generate a shell completion script",
		Long: "Generate a completion script for the given shell. Bash requires the bash-completion package.\n\n" +
			"The script completes commands and flags, and queries the cluster to complete key, lock and node names.",
		Example: "  source <(kvctl completion bash)\n" +
			"  kvctl completion zsh > \"${fpath[1]}/_kvctl\"\n" +
			"  kvctl completion fish | source",
		ValidArgs: []string{"bash", "zsh", "fish", "powershell"},
		Args:      UsageArgs(cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs)),
		RunE: func(cmd *cobra.Command, args []string) error {
			root := cmd.Root()
			switch args[0] {
			case "bash":
				return root.GenBashCompletionV2(a.Stdout, true /* includeDesc */)
			case "zsh":
				return root.GenZshCompletion(a.Stdout)
			case "fish":
				return root.GenFishCompletion(a.Stdout, true /* includeDesc */)
			default:
				return root.GenPowerShellCompletionWithDesc(a.Stdout)
			}
		},
	}
}

// CompleteKeys completes the first argument, a key, folder by folder.
func (a *App) CompleteKeys(cmd *cobra.Command, args []string, start string) ([]cobra.Completion, cobra.ShellCompDirective) {
	noPrefix := func(context.Context, *client.Client) (string, error) { return "", nil }
	return a.CompleteKeysBelow(cmd, args, start, noPrefix)
}

// CompleteKeysBelow is CompleteKeys for keys that are stored under a prefix, which the user does not type.
func (a *App) CompleteKeysBelow(
	cmd *cobra.Command, args []string, start string, findPrefix func(context.Context, *client.Client) (string, error),
) ([]cobra.Completion, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveDefault
	}
	return a.CompleteNames(cmd, start, func(ctx context.Context, c *client.Client) (names []string, err error) {
		prefix, err := findPrefix(ctx, c)
		if err != nil {
			return nil, err
		}
		for e, err := range c.List(ctx, prefix+start, "" /* after */) {
			if err != nil || len(names) > maxCompletions {
				return names, err
			}
			names = append(names, strings.TrimPrefix(e.Name, prefix))
		}
		return names, nil
	})
}

// CompleteNames returns the names from find that begin with start. Errors yield no candidates, because the shell cannot
// display them.
func (a *App) CompleteNames(
	cmd *cobra.Command, start string, find func(context.Context, *client.Client) ([]string, error),
) (names []cobra.Completion, _ cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
	defer cancel()
	cmd.SetContext(ctx)

	err := a.checkFlags(cmd.Flags())
	if err == nil {
		err = a.WithClient(cmd, completionTimeout, func(ctx context.Context, c *client.Client) (err error) {
			names, err = find(ctx, c)
			return err
		})
	}
	if err != nil || len(names) > maxCompletions {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}

	// Omit names that need quoting. Bash does not quote a common prefix, and other users may have chosen names that the
	// shell would execute.
	names = slices.DeleteFunc(names, func(name string) bool {
		return !strings.HasPrefix(name, start) || shell.Quote(name) != name
	})
	if len(names) == 1 && strings.HasSuffix(names[0], "/") {
		// Omit the trailing space, so that the user can continue inside the folder.
		return names, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}
