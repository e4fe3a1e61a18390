package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive/line"
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/client/mirror"
	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
)

// A prefix restore rolls back part of a live cluster. It walks the old keys (Want) and the current keys (Have) side by side
// in key order, and decides for each key:
//
//	old      current   action
//	"a"      absent    add the key
//	"a"      "a"       none
//	"a"      "b"       write "a", unless --missing is set
//	absent   "b"       keep the key, unless --delete is set
//
// An old key with a TTL gets the time that it has left. Expired keys and session keys are skipped. gatewayState
// makes exceptions for the bookkeeping of the Consul and ZooKeeper gateways.
//
// The restore is not atomic and stores no progress. A rerun for the same point in time finds the remaining differences.

// prefixFlags select the keys to restore in a running cluster, and what to do with the keys that exist.
type prefixFlags struct {
	prefix      string
	into        string // replaces prefix in the restored keys, if set
	onlyMissing bool   // restore only keys that do not exist
	dryRun      bool
	withDeletes bool
	withLeased  bool

	leases follow.Leases // the backup's leases; if nil, the cluster's are listed on demand
}

// prefixResult counts the changes that a prefix restore made, or would make with --dry-run.
type prefixResult struct {
	Added         uint64 `json:"added"`
	Changed       uint64 `json:"changed"`
	Same          uint64 `json:"same"`
	Deleted       uint64 `json:"deleted"`
	Newer         uint64 `json:"newer"`    // created after the restore point, and kept
	Kept          uint64 `json:"kept"`     // modified after the restore point, and kept because of --missing or a concurrent write
	SkippedLeased uint64 `json:"left_out"` // have expired, or belonged to sessions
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
	ctx context.Context, a *cli.App, c *client.Client, f *prefixFlags,
	revision uint64, resumeFlag string, old iter.Seq2[*line.KeyVersion, error],
) error {
	f.into = f.targetPrefix()
	bar := cli.NewProgressBar(a.Stderr, "restoring "+cli.KeyField(f.prefix))
	defer bar.Clear()

	result := prefixResult{Time: client.TimeOf(revision).UTC().Format(cli.TimeFormat)}
	// Writes are create-only with --missing, in case another client creates a key concurrently.
	writer := &loader{
		app:    a,
		client: c,
		flags:  &importFlags{createOnly: f.onlyMissing},
		result: new(importResult),
	}
	plan := restorePlan{App: a}
	gateways := gatewayState{prefix: f.into}

	current := c.Range(ctx, client.Prefix(f.into))
	for pair, err := range mirror.PairKeys(f.wantedKeys(ctx, c, old), current) {
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}

		pair.Want = gateways.matchFlags(f, pair)
		if pair.Want == nil && pair.Have == nil {
			continue
		}
		if pair.Want != nil {
			gateways.noteRestored(pair.Key)
		}
		if pair.Want != nil || f.withDeletes {
			pair.Want = gateways.keepLockIndex(pair.Want, pair.Have)
		}

		if gateways.mustKeep(pair.Key, pair.Want, pair.Have) {
			continue
		}
		change, needsWrite := result.countKey(f, pair)
		if !needsWrite {
			continue
		}

		isFirstChange := result.Added+result.Changed+result.Deleted == 1
		if isFirstChange && !f.dryRun {
			// Print this before the first write: a relative time resolves differently when the command is rerun.
			a.PrintNotice("if interrupted, resume with " + resumeFlag)
		}
		// In a dry run on a terminal, the list of keys shows the progress.
		if !f.dryRun || !a.Terminal {
			bar.Show(-1 /* fraction */, cli.CountText(result.Same+result.Changed+result.Added, "key"))
		}

		switch {
		case f.dryRun:
			err = plan.add(pair.Key, change)
		case pair.Want == nil && isConsulKV(pair.Key):
			// A session may have locked the key since it was read.
			_, err = c.Delete(ctx, pair.Key, client.IfRevision(pair.Have.ModRevision))
			if errors.Is(err, client.ErrConditionFailed) {
				result.Deleted--
				result.Kept++
				continue
			}
		case pair.Want == nil:
			_, err = c.Delete(ctx, pair.Key)
		default:
			entry := keyfile.Entry{Key: pair.Key, Value: pair.Want.Value, Replaces: pair.Have != nil}
			if pair.Want.Expiry != nil {
				entry.Expires = pair.Want.Expiry.At
			}
			err = writer.add(ctx, entry)
		}
		if err != nil {
			return err
		}
		if pair.Want == nil {
			gateways.lastDeleted = pair.Key
		}
	}

	if err := writer.flush(ctx); err != nil {
		return err
	}
	if counter := gateways.parentCounter; counter.Key != "" && !f.dryRun {
		if _, err := internalkeys.RaiseCounter(ctx, c, counter.Key, counter.Value); err != nil {
			return err
		}
	}

	// Keys that another client created or locked concurrently were kept.
	result.Added -= writer.result.Existing - writer.notReplaced
	result.Changed -= writer.notReplaced
	result.Kept += writer.result.Existing
	bar.Clear()
	return printPrefix(a, &result, f, resumeFlag, &plan)
}

// countKey decides what happens to a key and counts that outcome. change names the write for the output of a dry run.
func (r *prefixResult) countKey(f *prefixFlags, pair mirror.Pair) (change string, needsWrite bool) {
	switch {
	case pair.Want == nil && !f.withDeletes:
		r.Newer++
		return "", false
	case pair.Want == nil:
		r.Deleted++
		return "delete", true
	case isLeased(pair.Want) && !f.withLeased && pair.Want.Expiry == nil:
		r.SkippedLeased++
		return "", false
	case pair.Have == nil:
		r.Added++
		return "add", true
	case isUnchanged(pair.Want, pair.Have):
		r.Same++
		return "", false
	case f.onlyMissing && !internalkeys.IsCounter(pair.Key):
		r.Kept++
		return "", false
	default:
		r.Changed++
		return "change", true
	}
}

// isLeased reports whether a key is attached to a lease or a ZooKeeper session.
func isLeased(kv *client.KeyValue) bool { return kv.Lease != 0 || internalkeys.IsEphemeral(*kv) }

// isUnchanged reports whether a key needs no write. A key must be rewritten if it has gained a lease, or if its TTL was
// removed or replaced. Renewals are not undone.
func isUnchanged(want, have *client.KeyValue) bool {
	gainedLease := have.Lease != 0 && want.Lease == 0
	changedTTL := want.Expiry != nil && have.Lease != want.Lease && !expiresAt(have, want.Expiry.At)
	return bytes.Equal(want.Value, have.Value) && !gainedLease && !changedTTL
}

// wantedKeys yields the old keys with f.into in place of f.prefix. They have an Expiry only if they are restored with a TTL.
func (f *prefixFlags) wantedKeys(
	ctx context.Context, c *client.Client, old iter.Seq2[*line.KeyVersion, error],
) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		ttls := ttlFinder{client: c, leases: f.leases}
		for version, err := range old {
			var expiry *client.Expiry
			if err == nil && !f.withLeased {
				expiry, err = ttls.expiryOf(ctx, version)
			}
			if err != nil {
				yield(client.KeyValue{}, err)
				return
			}

			key := f.into + strings.TrimPrefix(version.Key, f.prefix)
			kv := client.KeyValue{Key: key, Value: version.Value, Lease: version.Lease}
			if expiry != nil && expiry.Left() > 0 {
				kv.Expiry = expiry
			}
			if !yield(kv, nil) {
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
		text += skippedText(result.SkippedLeased)
	}
	text += fmt.Sprintf("; as of %s (to reuse this restore point, pass %s)", result.Time, resumeFlag)

	if f.dryRun {
		if err := plan.printSummary(result); err != nil || a.Output == cli.OutputJSON {
			return err
		}
	}
	headers := []string{"ADDED", "CHANGED", "UNCHANGED", "DELETED", "NEWER", "SKIPPED", "TIME", "KEPT"}
	cells := []any{
		result.Added, result.Changed, result.Same, result.Deleted, result.Newer, result.SkippedLeased, result.Time, result.Kept,
	}
	return a.PrintRow(result, headers, cells, text)
}

// holdHistory blocks compaction of revisions from since onward until release is called, so that a long snapshot read can
// finish. If since is 0, it uses the current revision. The hold is best effort: without the backup permission, or while a
// shard has no leader, the read proceeds unprotected and fails if its revision is compacted.
func holdHistory(ctx context.Context, c *client.Client, since uint64) (release func()) {
	holdCtx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	hold, err := c.Admin().HoldHistory(holdCtx, client.HoldSince(since))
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
			if !yield(line.FromKeyValue(kv), err) || err != nil {
				return
			}
		}
	}
}
