package cli

import (
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/internal/secure"
)

// contextJSON is a context in JSON output.
type contextJSON struct {
	Name    string `json:"name"`
	Current bool   `json:"current"`
	contexts.Context
}

func (a *App) newContext() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "context",
		Short: "Manage connection contexts and switch between clusters",
		Long: "A context is a named set of connection settings: endpoints, a CA or client certificate, and a token file. Contexts\n" +
			"are stored in ~/.config/kvctl/config.yaml (env KVCTL_CONFIG). Go applications can load them with\n" +
			"client.FromContext(\"prod\").\n\n" +
			"Flags override environment variables such as KVCTL_ENDPOINTS, which in turn override the current context. A context\n" +
			"selected explicitly with --context overrides environment variables. Pass --context '' to ignore all contexts.",
		Example: "  kvctl context add prod --endpoints 10.0.0.1,10.0.0.2 --tls-dir certs/alice --token-file prod.token\n" +
			"  kvctl context use prod\n  kvctl --context staging status",
	}
	AddCommands(cmd, a.newContextAdd(), a.newContextUse(), a.newContextList(), a.newContextShow(), a.newContextRemove())
	return cmd
}

func (a *App) newContextAdd() *cobra.Command {
	var use, replace bool
	cmd := &cobra.Command{
		Use:   "add NAME --endpoints HOST[:PORT],...",
		Short: "Add a context",
		Long: "Save --endpoints, --ca or --tls-dir, and --token-file as context NAME. Only file paths are stored, not file\n" +
			"contents. The first context you add becomes the current context.",
		Example: "  kvctl context add prod --endpoints 10.0.0.1 --ca certs/ca.crt --token-file prod.token --use",
		Args:    UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			c, err := validateContext(a.fromFlags)
			if err != nil {
				return err
			}

			return a.changeContexts(args[0], "added", func(f *contexts.File) error {
				if _, err := f.Context(args[0]); err == nil && !replace {
					const format = "%s already contains context %q: use --replace to overwrite it, or choose another name"
					return &FileError{fmt.Sprintf(format, f.Path, args[0])}
				}
				if err := f.Set(args[0], c); err != nil {
					return &UsageError{err}
				}
				if use || f.Current == "" {
					return f.SetCurrent(args[0])
				}
				return nil
			})
		},
	}

	cmd.Flags().BoolVar(&use, "use", false, "switch to the new context")
	cmd.Flags().BoolVar(&replace, "replace", false, "overwrite an existing context")
	return cmd
}

// validateContext checks the flags for a new context, and makes paths absolute, so that the context works in any directory.
func validateContext(given contexts.Context) (contexts.Context, error) {
	if len(given.Endpoints) == 0 {
		return given, Usagef("--endpoints is required: specify the cluster addresses as HOST[:PORT],...")
	}
	endpoints, err := parseEndpoints(given.Endpoints)
	if err != nil {
		return given, err
	}
	given.Endpoints = endpoints

	for _, path := range []*string{&given.CA, &given.TLSDir, &given.TokenFile} {
		if *path == "" {
			continue
		}
		*path, err = filepath.Abs(*path)
		if err != nil {
			return given, err
		}
	}

	if dir := given.TLSDir + given.CA; dir != "" {
		readFiles := secure.DirReader(dir)
		files, err := readFiles()
		if err == nil {
			err = files.Check(time.Now())
		}
		if err != nil {
			return given, &TargetError{err}
		}
	}
	if given.TokenFile != "" {
		if _, err := secure.ReadToken(given.TokenFile); err != nil {
			return given, &TargetError{err}
		}
	}
	return given, nil
}

// changeContexts applies change to the contexts file, and prints the result for the named context. action describes the
// change, such as "added".
func (a *App) changeContexts(name, action string, change func(*contexts.File) error) error {
	file, err := LoadContexts(a.Env)
	if err != nil {
		return err
	}
	if err := change(file); err != nil {
		return err
	}
	if err := file.Save(); err != nil {
		return err
	}

	for _, envVar := range []string{endpointsEnv, contextEnv} {
		if file.Current == name && a.Env[envVar] != "" {
			fmt.Fprintf(a.Stderr, "kvctl: %s is set and overrides the current context\n", envVar)
		}
	}

	c, _ := file.Context(name) // empty after 'context remove'
	isCurrent := file.Current == name
	if isCurrent {
		action += " (current context)"
	}
	result := contextJSON{Name: name, Current: isCurrent, Context: c}
	cells := []any{FormatCell(name), currentMark(isCurrent)}
	return a.PrintRow(result, []string{"NAME", "CURRENT"}, cells, fmt.Sprintf("%s: %s", name, action))
}

func (a *App) newContextUse() *cobra.Command {
	return a.completeContexts(&cobra.Command{
		Use:     "use NAME",
		Short:   "Set the current context",
		Example: "  kvctl context use prod",
		Args:    UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			return a.changeContexts(args[0], "selected", func(f *contexts.File) error { return f.SetCurrent(args[0]) })
		},
	})
}

func (a *App) newContextRemove() *cobra.Command {
	return a.completeContexts(&cobra.Command{
		Use:     "remove NAME",
		Aliases: []string{"rm", "delete"},
		Short:   "Remove a context",
		Long:    "Remove a context. Its certificates and token file are not deleted.",
		Args:    UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			return a.changeContexts(args[0], "removed", func(f *contexts.File) error { return f.Remove(args[0]) })
		},
	})
}

func (a *App) newContextList() *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List contexts",
		Args:    UsageArgs(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			file, err := LoadContexts(a.Env)
			if err != nil {
				return err
			}

			rows := []contextJSON{}
			for _, name := range file.Names() {
				c, err := file.Context(name)
				if err != nil {
					return err
				}
				rows = append(rows, contextJSON{Name: name, Current: name == file.Current, Context: c})
			}

			if _, err := file.Context(""); err != nil && file.Current != "" {
				fmt.Fprintf(a.Stderr, "kvctl: the current context does not exist: %v\n", err)
			}
			return a.printContexts(rows)
		},
	}
}

func (a *App) newContextShow() *cobra.Command {
	return a.completeContexts(&cobra.Command{
		Use:   "show [NAME]",
		Short: "Show a context (the current one by default)",
		Args:  UsageArgs(cobra.MaximumNArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			file, err := LoadContexts(a.Env)
			if err != nil {
				return err
			}

			name := file.Current
			if len(args) > 0 {
				name = args[0]
			}
			c, err := file.Context(name)
			if err != nil {
				return err
			}
			row := contextJSON{Name: name, Current: name == file.Current, Context: c}
			return a.printContexts([]contextJSON{row})
		},
	})
}

func (a *App) printContexts(rows []contextJSON) error {
	if a.Output == OutputJSON {
		return a.PrintJSON(struct {
			Contexts []contextJSON `json:"contexts"`
		}{rows})
	}

	t := a.NewTable("NAME", "CURRENT", "ENDPOINTS", "TLS", "TOKEN FILE")
	for _, c := range rows {
		endpoints := strings.Join(c.Endpoints, ",")
		t.AddRow(FormatCell(c.Name), currentMark(c.Current), endpoints, OrDash(c.TLSDir+c.CA), OrDash(c.TokenFile))
	}
	return t.Flush()
}

// completeContexts adds shell completion of context names to cmd.
func (a *App) completeContexts(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = func(_ *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return a.contextNames()
	}
	return cmd
}

func (a *App) contextNames() ([]cobra.Completion, cobra.ShellCompDirective) {
	file, err := LoadContexts(a.Env)
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	return file.Names(), cobra.ShellCompDirectiveNoFileComp
}

// currentMark returns the cell that marks the current context in a table.
func currentMark(current bool) string {
	if current {
		return "*"
	}
	return ""
}
