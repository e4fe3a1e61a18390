package keys

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newHistory(a *cli.App) *cobra.Command {
	var space keyspace
	limit := 0
	cmd := &cobra.Command{
		Use:   "history KEY",
		Short: "Show the version history of a key",
		Long: "Show all retained versions of a key, newest first. Each line contains the time, revision, event type (put or delete)\n" +
			"and value, separated by tabs. Exits with status 4 if the key has no history.\n\n" +
			"For the history of a prefix, oldest first, use 'kvctl watch --prefix P --since 5m --until now --times'.",
		Example:           "  kvctl history greeting\n  kvctl history greeting --limit 10 -o json",
		Args:              cli.UsageArgs(cobra.ExactArgs(1)),
		ValidArgsFunction: space.completeKeys(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 {
				return cli.Usagef("invalid --limit %d: must not be negative", limit)
			}
			return space.withClient(a, cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				return history(ctx, a, c, &space, args[0], limit)
			})
		},
	}

	cmd.Flags().IntVar(&limit, "limit", 0, "show at most `N` versions (0 for no limit)")
	space.addFlag(cmd)
	return cmd
}

func history(ctx context.Context, a *cli.App, c *client.Client, space *keyspace, key string, limit int) error {
	versions := []jsonapi.Version{}
	more := false
	for v, err := range c.History(ctx, space.storedKey(key)) {
		if err != nil {
			return err
		}
		more = limit > 0 && len(versions) == limit
		if more {
			break
		}

		v.KeyValue = space.plain(v.KeyValue)
		version := jsonapi.NewVersion(v, jsonapi.AllFields)
		versions = append(versions, version)
		if a.Output == cli.OutputText {
			if err := printVersion(a, v, version.Type); err != nil {
				return err
			}
		}
	}

	if err := endHistory(a, versions, more); err != nil {
		return err
	}
	if more && a.Output != cli.OutputJSON {
		if err := a.Stdout.Flush(); err != nil {
			return err
		}
		fmt.Fprintf(a.Stderr, "kvctl: output truncated to %d versions: increase --limit to see more\n", limit)
	}
	if len(versions) == 0 {
		return errNoVersions
	}
	return nil
}

func printVersion(a *cli.App, v client.KeyVersion, kind string) error {
	line := v.Time().AppendFormat(nil, jsonapi.TimeFormat)
	line = append(line, '\t')
	line = strconv.AppendUint(line, v.ModRevision, 10)
	line = append(line, '\t')
	line = append(line, kind...)
	line = append(line, '\t')
	line = append(line, cli.ValueField(v.Value)...)
	line = append(line, '\n')

	_, err := a.Stdout.Write(line)
	return err
}

// endHistory prints the collected versions as JSON or a table. Text output has already been streamed.
func endHistory(a *cli.App, versions []jsonapi.Version, more bool) error {
	switch a.Output {
	case cli.OutputJSON:
		return a.PrintJSON(jsonapi.History{Versions: versions, More: more})
	case cli.OutputTable:
		t := a.NewTable("TIME", "MOD REVISION", "VERSION", "TYPE", "VALUE")
		for _, v := range versions {
			value := ""
			if v.Text != nil {
				value = cli.FormatCell(*v.Text)
			} else if v.ValueBase64 != nil {
				value = *v.ValueBase64
			}
			t.AddRow(v.Time, v.ModRevision, v.Version, v.Type, value)
		}
		return t.Flush()
	default:
		return nil
	}
}
