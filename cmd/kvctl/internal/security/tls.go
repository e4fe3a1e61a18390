package security

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// tlsNodeJSON is a node's TLS status in JSON output.
type tlsNodeJSON struct {
	ID  string `json:"id"`
	TLS bool   `json:"tls"`
}

func newTLS(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tls",
		Short: "Find plaintext clients and enforce TLS",
		Long: "A node that has certificates ('kvd start --tls-dir') accepts both TLS and plaintext connections until the cluster\n" +
			"requires TLS. To enforce TLS:\n\n" +
			"  1.  Create a certificate for each node ('kvctl cert create-node') and restart the node with it.\n" +
			"  2.  Distribute ca.crt to clients, and use 'kvctl tls status' to find any that still use plaintext.\n" +
			"  3.  Run 'kvctl tls require'.\n\n" +
			"Until TLS is required, a man-in-the-middle attacker can downgrade connections to plaintext.",
	}

	cli.AddCommands(cmd, newTLSStatus(a), newTLSRequire(a), &cobra.Command{
		Use:   "allow",
		Short: "Allow plaintext connections",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.ChangeAccess(cmd, cli.AccessChange{TLS: "allow"}, "plaintext is allowed",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().RequireTLS(ctx, false /* require */)
				})
		},
	})
	return cmd
}

func newTLSStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show node TLS status and plaintext clients from the last hour",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				access, err := c.Admin().AccessControl(ctx)
				if err != nil {
					return err
				}

				var nodes []tlsNodeJSON
				if !a.UsesSocket() {
					nodes, err = tlsNodes(ctx, c)
					if err != nil {
						return err
					}
				}

				callers, err := c.Admin().NoncompliantClients(ctx)
				if err != nil {
					return err
				}
				if err := printTLS(a, access.RequireTLS, nodes, callers); err != nil {
					return err
				}
				return checkAllListed(callers)
			})
		},
	}
}

func tlsNodes(ctx context.Context, c *client.Client) ([]tlsNodeJSON, error) {
	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, err
	}
	nodes := make([]tlsNodeJSON, len(m.Nodes))
	for i, n := range m.Nodes {
		nodes[i] = tlsNodeJSON{ID: n.ID, TLS: n.TLS}
	}
	return nodes, nil
}

func printTLS(a *cli.App, required bool, nodes []tlsNodeJSON, callers client.Callers) error {
	plaintext := filterCallers(callers.All, isPlaintext)
	state := "allow"
	summary := "plaintext is allowed"
	if required {
		state = "require"
		summary = "TLS is required"
	}

	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			TLS       string           `json:"tls"` // allow or require
			Nodes     []tlsNodeJSON    `json:"nodes"`
			Plaintext []jsonapi.Caller `json:"plaintext"`
			Since     *string          `json:"since"`  // start of the period that all nodes cover, at most an hour ago
			Silent    []string         `json:"silent"` // unreachable nodes
		}{
			TLS:       state,
			Nodes:     append([]tlsNodeJSON{}, nodes...),
			Plaintext: jsonapi.NewCallers(plaintext),
			Since:     jsonapi.TimeOrNil(callers.Since),
			Silent:    append([]string{}, callers.Silent...),
		})
	}

	noteSocketScope(a)
	if a.Output == cli.OutputTable {
		return printPlaintext(a, plaintext)
	}

	fmt.Fprintln(a.Stdout, summary)
	without := withoutTLS(nodes)
	if len(without) > 0 {
		fmt.Fprintf(a.Stdout, "nodes without certificates: %s\n", strings.Join(without, ", "))
	}

	// The admin socket does not report whether the nodes have certificates.
	mayLackCertificates := len(without) > 0 || (a.UsesSocket() && !required)
	period := callerPeriod(callers.Since)
	var err error
	switch {
	case len(plaintext) > 0:
		fmt.Fprintf(a.Stdout, "these clients used plaintext %s:\n", period)
		err = printPlaintext(a, plaintext)
	case mayLackCertificates:
		_, err = fmt.Fprintf(a.Stdout, "no plaintext clients were recorded %s, but only nodes with certificates track them\n", period)
	case a.UsesSocket() || len(callers.Silent) > 0:
		_, err = fmt.Fprintf(a.Stdout, "no plaintext clients were recorded %s on the nodes that were checked\n", period)
	default:
		_, err = fmt.Fprintf(a.Stdout, "all clients used TLS %s\n", period)
	}
	return err
}

func withoutTLS(nodes []tlsNodeJSON) (names []string) {
	for _, n := range nodes {
		if !n.TLS {
			names = append(names, n.ID)
		}
	}
	return names
}

// plaintextError is returned if requiring TLS would lock out nodes or clients.
type plaintextError struct{ text string }

func (e *plaintextError) Error() string { return e.text }
func (e *plaintextError) Unwrap() error { return client.ErrRefused }

func newTLSRequire(a *cli.App) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use:   "require",
		Short: "Require TLS on all ports of all nodes",
		Long: "Require TLS on all ports of all nodes. The command exits with status 3 if any node lacks certificates or any client\n" +
			"has used plaintext in the last hour. Use --force to proceed and lock those clients out.\n\n" +
			"To undo this, run 'kvctl tls allow', using the Unix socket in a node's data directory if necessary.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			require := func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
				if !force {
					if err := checkPlaintext(ctx, a, c); err != nil {
						return client.AccessChanged{}, err
					}
				}
				return c.Admin().RequireTLS(ctx, true /* require */)
			}
			return a.ChangeAccess(cmd, cli.AccessChange{TLS: "require"}, "TLS is required", require)
		},
	}

	cmd.Flags().BoolVar(&force, "force", false, "proceed even if plaintext clients will be locked out")
	return cmd
}

// checkPlaintext returns an error if requiring TLS would lock out a node or client.
func checkPlaintext(ctx context.Context, a *cli.App, c *client.Client) error {
	if a.UsesSocket() {
		return &plaintextError{
			"only one node's clients can be checked over a Unix socket: pass client addresses in --endpoints, or use --force to lock out plaintext clients",
		}
	}

	nodes, err := tlsNodes(ctx, c)
	if err != nil {
		return err
	}
	if without := withoutTLS(nodes); len(without) > 0 {
		return &plaintextError{"these nodes have no certificates: " + strings.Join(without, ", ") + ". Start them with --tls-dir first"}
	}

	callers, err := c.Admin().NoncompliantClients(ctx)
	if err != nil {
		return err
	}
	var clients []string
	for _, caller := range filterCallers(callers.All, isPlaintext) {
		userAndVersion := strings.TrimSuffix(caller.User+", "+caller.Version, ", ")
		clients = append(clients, fmt.Sprintf("%s (%s, at %s)", caller.Addr, userAndVersion, caller.Node))
	}
	if len(clients) > 0 {
		return &plaintextError{
			"these clients used plaintext " + callerPeriod(callers.Since) + ": " + strings.Join(clients, ", ") +
				". Configure them with ca.crt, or use --force to lock them out",
		}
	}

	if len(callers.Silent) > 0 {
		unreachable := strings.Join(callers.Silent, ", ")
		return &plaintextError{unreachable + " is unreachable, so its clients cannot be checked: start it, or use --force to proceed"}
	}
	if time.Since(callers.Since) < callerRetention {
		fmt.Fprintf(a.Stderr, "kvctl: all clients used TLS %s. If an infrequent client gets locked out, run 'kvctl tls allow'\n",
			callerPeriod(callers.Since))
	}
	return nil
}
