package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// AddTraceFlag adds --trace.
func (a *App) AddTraceFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&a.trace, "trace", false,
		"print the serving shard and a latency breakdown to stderr ('client' includes waiting for a leader); see 'Slow "+
			"requests' in docs/operations/troubleshooting.md")
}

// printTrace prints how long the parts of an operation took. Retries repeat most parts, so the times of each part are added
// up.
func (a *App) printTrace(_ context.Context, t client.Trace) {
	var names, parts []string
	elapsed := make(map[string]time.Duration)
	for _, p := range t.Parts {
		name := strings.TrimSpace(fmt.Sprint(p.Name, " ", p.Follower, " ", p.FollowerAt))
		elapsed[name] += p.Took
		if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	for _, name := range names {
		parts = append(parts, fmt.Sprintf("%s %v", name, elapsed[name].Round(time.Microsecond)))
	}

	onShard := ""
	if t.Shard != 0 {
		onShard = fmt.Sprintf(" on shard %d", t.Shard)
	}
	fmt.Fprintf(a.Stderr, "kvctl: %s%s took %v: %s\n", t.Op, onShard, t.Took.Round(time.Microsecond), strings.Join(parts, ", "))
}
