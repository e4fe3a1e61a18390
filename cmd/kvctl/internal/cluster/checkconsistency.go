package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// ConsistencyJSON is the JSON output of 'kvctl check consistency'.
type ConsistencyJSON struct {
	// Consistent is true if all replicas were compared and are identical.
	Consistent bool                   `json:"consistent"`
	Shards     []shardConsistencyJSON `json:"shards"`
}

type shardConsistencyJSON struct {
	Shard uint32 `json:"shard"`
	// Revision is the revision at which the replicas were compared, or 0 if they were not.
	Revision uint64                   `json:"revision"`
	Verdict  string                   `json:"verdict"`
	Error    string                   `json:"error,omitempty"`
	Replicas []replicaConsistencyJSON `json:"replicas"`
	Copies   []string                 `json:"copies"` // nodes with non-voting replicas, which are not compared
}

type replicaConsistencyJSON struct {
	Node    string `json:"node"`
	Verdict string `json:"verdict"`
	Error   string `json:"error,omitempty"`
	Keys    uint64 `json:"keys"`
	// Hashes are strings of 16 hexadecimal digits, because JSON numbers are exact only up to 2^53.
	DataHash        string `json:"data_hash"`
	StateHash       string `json:"state_hash"`
	Applied         uint64 `json:"applied"`
	AppliedRevision uint64 `json:"applied_revision"`
}

func checkConsistency(ctx context.Context, a *cli.App, c *client.Client) error {
	shards, err := c.Admin().CheckConsistency(ctx)
	if err != nil {
		return err
	}
	out := newConsistencyJSON(shards)
	if err := printConsistency(a, out); err != nil {
		return err
	}

	var total, different, missing int
	for _, s := range shards {
		for _, r := range s.Replicas {
			total++
			switch r.Verdict {
			case client.VerdictSame:
			case client.VerdictDifferent:
				different++
			default:
				missing++
			}
		}
	}

	var errs []error
	if different > 0 {
		errs = append(errs, fmt.Errorf("%w: %d of %d", errDifferent, different, total))
	}
	if missing > 0 {
		errs = append(errs, fmt.Errorf("%w: %d of %d", errNotCompared, missing, total))
	}
	return errors.Join(errs...)
}

func newConsistencyJSON(shards []client.ShardConsistency) ConsistencyJSON {
	out := ConsistencyJSON{Consistent: true, Shards: make([]shardConsistencyJSON, 0, len(shards))}
	for _, s := range shards {
		out.Consistent = out.Consistent && s.Verdict == client.VerdictSame
		shard := shardConsistencyJSON{
			Shard:    s.Shard,
			Revision: s.Revision,
			Verdict:  string(s.Verdict),
			Error:    errorText(s.Err),
			Replicas: make([]replicaConsistencyJSON, 0, len(s.Replicas)),
			Copies:   append([]string{}, s.Copies...),
		}

		for _, r := range s.Replicas {
			shard.Replicas = append(shard.Replicas, replicaConsistencyJSON{
				Node:            r.Node,
				Verdict:         string(r.Verdict),
				Error:           errorText(r.Err),
				Keys:            r.Keys,
				DataHash:        hashText(r.DataHash),
				StateHash:       hashText(r.StateHash),
				Applied:         r.Applied,
				AppliedRevision: r.AppliedRevision,
			})
		}
		out.Shards = append(out.Shards, shard)
	}
	return out
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return cli.OneLine(err.Error())
}

// hashText returns a hash as text, or an empty string if the replica has none.
func hashText(hash uint64) string {
	if hash == 0 {
		return ""
	}
	return fmt.Sprintf("%016x", hash)
}

func printConsistency(a *cli.App, report ConsistencyJSON) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(report)
	}

	t := a.NewTable("SHARD", "REVISION", "NODE", "KEYS", "DATA HASH", "STATE HASH", "APPLIED INDEX", "RESULT")
	for _, s := range report.Shards {
		for _, r := range s.Replicas {
			if r.DataHash == "" {
				t.AddRow(s.Shard, s.Revision, r.Node, "-", "-", "-", "-", cli.State(r.Verdict))
				continue
			}
			t.AddRow(s.Shard, s.Revision, r.Node, r.Keys, r.DataHash, r.StateHash, r.Applied, cli.State(r.Verdict))
		}
	}
	if err := t.Flush(); err != nil {
		return err
	}

	var nonVoters []string
	for _, s := range report.Shards {
		nonVoters = append(nonVoters, s.Copies...)
	}
	slices.Sort(nonVoters)
	if len(nonVoters) > 0 {
		fmt.Fprintf(a.Stdout, "skipped non-voting replicas on %s\n", strings.Join(slices.Compact(nonVoters), " "))
	}

	for _, s := range report.Shards {
		if s.Error != "" {
			fmt.Fprintf(a.Stdout, "shard %d: %s\n", s.Shard, s.Error)
		}
		for _, r := range s.Replicas {
			if r.Error != "" {
				fmt.Fprintf(a.Stdout, "shard %d on %s is %s: %s\n", s.Shard, r.Node, r.Verdict, r.Error)
			}
		}
	}
	return nil
}
