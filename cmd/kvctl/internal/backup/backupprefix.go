package backup

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive/line"
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/client/mirror"
	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
)

// prefixFlags select the keys to restore in a running cluster, and what to do with the keys that exist.
type prefixFlags struct {
	prefix      string
	into        string // new prefix of the restored keys; empty: they keep theirs
	onlyMissing bool   // restore only keys that do not exist
	dryRun      bool
	withDeletes bool
	withLeased  bool

	leases follow.Leases // the backup's leases; nil: use the cluster's, which are listed on demand
}

// prefixResult counts what the restore of a prefix has done, or with --dry-run would do.
type prefixResult struct {
	Added         uint64 `json:"added"`
	Changed       uint64 `json:"changed"`
	Same          uint64 `json:"same"`
	Deleted       uint64 `json:"deleted"`
	Newer         uint64 `json:"newer"`    // created since then, and not deleted
	Kept          uint64 `json:"kept"`     // changed since then, and not restored because of --missing
	SkippedLeased uint64 `json:"left_out"` // were attached to leases
	Time          string `json:"time"`     // the keys are restored as of this time

	Keys []plannedKey `json:"keys,omitzero"` // set only with --dry-run
}

// targetPrefix returns the prefix that replaces f.prefix in restored keys. If --into is a key folder, keys keep their
// names relative to the old prefix's folder: with --prefix item/2 --into r/, item/20 becomes r/20.
func (f *prefixFlags) targetPrefix() string {
	switch {
	case f.into == "":
		return f.prefix
	case strings.HasSuffix(f.into, "/"):
		return f.into + f.prefix[strings.LastIndexByte(f.prefix, '/')+1:]
	}
	return f.into
}

// restorePrefix uses regular writes to restore the keys with a prefix to their state at revision. old yields all keys with
// the prefix as of then, in byte order. resumeFlag is the flag that selects the same point in time in a later run.
func restorePrefix(
	ctx context.Context, a *cli.App, c *client.Client, f *prefixFlags, revision uint64, resumeFlag string, old iter.Seq2[*line.KeyVersion, error],
) error {
	f.into = f.targetPrefix()
	bar := cli.NewProgressBar(a.Stderr, "restoring "+f.prefix)
	defer bar.Clear()

	result := prefixResult{Time: client.TimeOf(revision).UTC().Format(cli.TimeFormat)}
	// Writes are create-only with --missing, in case another client creates a key concurrently.
	l := &loader{app: a, client: c, flags: &importFlags{createOnly: f.onlyMissing}, result: new(importResult)}
	plan := restorePlan{App: a}
	gateways := gatewayState{prefix: f.into}

	for p, err := range mirror.PairKeys(f.withNewPrefix(old), c.Range(ctx, client.Prefix(f.into))) {
		err = cmp.Or(err, ctx.Err())
		if err == nil && f.leases == nil && p.Want != nil && p.Want.Lease != 0 {
			f.leases, err = follow.ListLeases(ctx, c)
		}
		if err != nil {
			return err
		}

		if p.Want != nil {
			gateways.noteRestored(p.Key)
		}
		if p.Want != nil || f.withDeletes {
			p.Want = gateways.keepLockIndex(p.Want, p.Have)
		}

		ttl := f.remainingTTL(p.Want)
		change := "add"
		switch {
		case gateways.mustKeep(p.Key, p.Want, p.Have):
			continue
		case p.Want == nil && !f.withDeletes:
			result.Newer++
			continue
		case p.Want == nil:
			result.Deleted++
			change = "delete"
			gateways.lastDeleted = p.Key
		case (p.Want.Lease != 0 || internalkeys.IsEphemeral(*p.Want)) && !f.withLeased && ttl == 0:
			result.SkippedLeased++
			continue
		case p.Have == nil:
			result.Added++
		case bytes.Equal(p.Want.Value, p.Have.Value) && (p.Have.Lease == 0 || p.Want.Lease != 0): // otherwise the key would expire with its lease
			result.Same++
			continue
		case f.onlyMissing && !internalkeys.IsCounter(p.Key):
			result.Kept++
			continue
		default:
			result.Changed++
			change = "change"
		}

		if !f.dryRun && result.Added+result.Changed+result.Deleted == 1 {
			// Print this before the first write: a relative time resolves differently when the command is rerun.
			a.PrintNotice("if interrupted, resume with " + resumeFlag)
		}
		// In a dry run on a terminal, the list of keys shows the progress.
		if !f.dryRun || !a.Terminal {
			bar.Show(-1, cli.CountText(result.Same+result.Changed+result.Added, "key"))
		}

		switch {
		case f.dryRun:
			err = plan.add(p.Key, change)
		case p.Want == nil:
			_, err = c.Delete(ctx, p.Key)
		default:
			err = l.add(ctx, keyfile.Entry{Key: p.Key, Value: p.Want.Value, TTL: ttl})
		}
		if err != nil {
			return err
		}
	}

	if err := l.flush(ctx); err != nil {
		return err
	}
	if counter := gateways.parentCounter; counter.Key != "" && !f.dryRun {
		if _, err := internalkeys.RaiseCounter(ctx, c, counter.Key, counter.Value); err != nil {
			return err
		}
	}

	result.Added, result.Kept = result.Added-min(result.Added, l.result.Existing), result.Kept+l.result.Existing
	bar.Clear()
	return printPrefix(a, &result, f, resumeFlag, &plan)
}

// remainingTTL returns the TTL with which a key is restored, or 0 if it has none, has expired or belongs to a session.
func (f *prefixFlags) remainingTTL(kv *client.KeyValue) time.Duration {
	if kv == nil || f.withLeased || !f.leases[kv.Lease].IsTTLOf(f.prefix+strings.TrimPrefix(kv.Key, f.into)) {
		return 0
	}
	return max(time.Until(f.leases[kv.Lease].Expires), 0)
}

// withNewPrefix yields the keys of a backup with f.into in place of f.prefix.
func (f *prefixFlags) withNewPrefix(old iter.Seq2[*line.KeyVersion, error]) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for old, err := range old {
			if err != nil {
				yield(client.KeyValue{}, err)
				return
			}
			if !yield(client.KeyValue{Key: f.into + strings.TrimPrefix(old.Key, f.prefix), Value: old.Value, Lease: old.Lease}, nil) {
				return
			}
		}
	}
}

func printPrefix(a *cli.App, result *prefixResult, f *prefixFlags, resumeFlag string, plan *restorePlan) error {
	would := ""
	if f.dryRun {
		would = "would have "
	}

	text := fmt.Sprintf("%sadded %s, changed %d and deleted %d; %d unchanged",
		would, cli.CountText(result.Added, "key"), result.Changed, result.Deleted, result.Same)
	if result.Newer > 0 && f.prefix != "" {
		text += fmt.Sprintf("; kept %d newer keys (use --delete to remove them)", result.Newer)
	}
	if result.Kept > 0 {
		text += fmt.Sprintf("; kept %d modified keys", result.Kept)
	}
	if result.SkippedLeased > 0 {
		text += fmt.Sprintf("; skipped %d leased keys (use --with-leased to restore them)", result.SkippedLeased)
	}
	text += fmt.Sprintf("; as of %s (to reuse this restore point, pass %s)", result.Time, resumeFlag)

	if f.dryRun {
		if err := plan.printSummary(result); err != nil || a.Output == cli.OutputJSON {
			return err
		}
	}
	return a.PrintRow(result, []string{"ADDED", "CHANGED", "UNCHANGED", "DELETED", "NEWER", "SKIPPED", "TIME", "KEPT"},
		[]any{result.Added, result.Changed, result.Same, result.Deleted, result.Newer, result.SkippedLeased, result.Time, result.Kept}, text)
}

// holdHistory makes the cluster keep its history from a revision on (0: the current one) until release is called, so that a
// long read at one revision can finish. It is best effort: without the right 'backup', or while a shard has no leader, the
// read itself fails if its revision is compacted.
func holdHistory(ctx context.Context, c *client.Client, since uint64) (release func()) {
	asking, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	hold, err := c.Admin().HoldHistory(asking, client.HoldSince(since))
	if err != nil {
		return func() {}
	}
	return func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reportTimeout)
		defer cancel()
		_ = hold.Close(ctx) // if this fails, the hold expires
	}
}

// historicKeys yields all keys with a prefix as of a revision, read from the cluster's own history.
func historicKeys(ctx context.Context, c *client.Client, prefix string, revision uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for kv, err := range c.Range(ctx, client.Prefix(prefix), client.AtRevision(revision)) {
			if !yield(&line.KeyVersion{Key: kv.Key, Value: kv.Value, Lease: kv.Lease}, err) || err != nil {
				return
			}
		}
	}
}
