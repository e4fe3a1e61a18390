package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// AccessChange is the result of a change to users, roles, tokens, permissions or TLS, with the new token if there is one.
// Scripts rely on its fields.
type AccessChange struct {
	User     string          `json:"user,omitempty"`
	Role     string          `json:"role,omitempty"`
	Token    string          `json:"token,omitempty"`
	Revoked  string          `json:"revoked,omitempty"` // token ID
	Rights   string          `json:"rights,omitempty"`
	TLS      string          `json:"tls,omitempty"`
	ReadOnly *bool           `json:"read_only,omitempty"`
	Quota    string          `json:"quota,omitempty"` // prefix of the quota
	AsOf     string          `json:"as_of,omitempty"` // time of the restored users and roles
	Late     []staleNodeJSON `json:"late,omitempty"`  // nodes that still enforce the old permissions
	Notes    []string        `json:"notes,omitempty"`
}

type staleNodeJSON struct {
	Node   string   `json:"node"`
	Why    string   `json:"why"`
	Shards []uint32 `json:"shards"` // shards that the node may still serve with the old permissions
}

// changeTimeout is longer than DefaultTimeout, because a change waits until slow nodes have applied it.
const changeTimeout = 30 * time.Second

// ChangeAccess runs change, and prints its result. summary describes the change, as in "cart is disabled".
func (a *App) ChangeAccess(
	cmd *cobra.Command, result AccessChange, summary string,
	change func(context.Context, *client.Client) (client.AccessChanged, error),
) error {
	return a.WithClient(cmd, changeTimeout, func(ctx context.Context, c *client.Client) error {
		changed, err := change(ctx, c)
		if err != nil {
			return err
		}
		return a.printChanged(result, summary, changed)
	})
}

// printChanged prints the result of a change.
func (a *App) printChanged(result AccessChange, summary string, changed client.AccessChanged) error {
	if changed.Token != "" {
		a.WarnIfTokenExposed()
	}

	result.Token = changed.Token
	result.Notes = changed.Notes
	for _, l := range changed.Late {
		shards := append([]uint32{}, l.Shards...) // never null in JSON
		result.Late = append(result.Late, staleNodeJSON{Node: l.Node, Why: l.Why, Shards: shards})
	}
	if a.Output == OutputJSON {
		return a.PrintJSON(result)
	}

	for _, note := range append(staleNodeTexts(changed.Late), changed.Notes...) {
		fmt.Fprintln(a.Stderr, "kvctl: "+OneLine(note))
	}
	if a.Output == OutputTable {
		t := a.NewTable("CHANGE", "TOKEN", "NODES", "PENDING")
		late := make([]string, len(changed.Late))
		for i, l := range changed.Late {
			late[i] = l.Node
		}
		t.AddRow(summary, OrDash(changed.Token), strings.Join(changed.Nodes, " "), OrDash(strings.Join(late, " ")))
		return t.Flush()
	}

	effect := effectText(changed.Nodes)
	if changed.Token == "" {
		_, err := fmt.Fprintf(a.Stdout, "%s: %s\n", summary, effect)
		return err
	}
	if a.Terminal {
		fmt.Fprintf(a.Stderr, "kvctl: %s: %s. Save this token; it will not be shown again:\n", summary, effect)
	}
	_, err := fmt.Fprintln(a.Stdout, changed.Token) // nothing else on stdout, so that scripts can read the token
	return err
}

// WarnIfTokenExposed warns if a token is about to be printed to a file that other users can read.
func (a *App) WarnIfTokenExposed() {
	if isReadableByOthers(a.RawStdout) {
		fmt.Fprintln(a.Stderr,
			"kvctl: the token file is readable by other users: restrict it with chmod 600, or set umask 077 before creating it")
	}
}

// isReadableByOthers reports whether out is a file that other users of the host can read.
func isReadableByOthers(out io.Writer) bool {
	f, ok := Underlying(out).(*os.File)
	if !ok || runtime.GOOS == "windows" {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode().IsRegular() && info.Mode().Perm()&0o077 != 0
}

func effectText(nodes []string) string {
	switch len(nodes) {
	case 0:
		return "not yet applied on any node"
	case 1:
		return "applied on " + nodes[0]
	default:
		return "applied on " + strings.Join(nodes[:len(nodes)-1], ", ") + " and " + nodes[len(nodes)-1]
	}
}

// staleNodeTexts describes the nodes that still enforce the old permissions, and the shards that they may serve meanwhile.
func staleNodeTexts(late []client.LaggingNode) []string {
	texts := make([]string, len(late))
	for i, l := range late {
		impact := "it is not serving any shards"
		if len(l.Shards) > 0 {
			shards := make([]string, len(l.Shards))
			for j, s := range l.Shards {
				shards[j] = strconv.Itoa(int(s))
			}
			impact = "until it reconnects, it may serve reads and writes for shards " + strings.Join(shards, ", ") +
				" with the old permissions"
		}
		texts[i] = fmt.Sprintf("%s is still using the old permissions (%s): %s", l.Node, l.Why, impact)
	}
	return texts
}
