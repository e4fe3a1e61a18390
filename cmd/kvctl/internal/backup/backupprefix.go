package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
)

// A prefix restore brings back part of a live cluster with regular writes; prefixdiff.go decides which. Without --overwrite it
// only adds keys: a first pass rejects the restore if it would change or delete any, and the second one writes with the
// condition that the key is missing, so that it also spares concurrent writes.
//
// The restore is not atomic and stores no progress. A rerun for the same point in time finds the remaining differences.

// errNewerKeys rejects a restore that lacks --overwrite.
var errNewerKeys = errors.New("the restore would destroy newer data")

// prefixFlags select the keys to restore in a running cluster, and what to do with the keys that exist.
type prefixFlags struct {
	prefix      string
	into        string // replaces prefix in the restored keys, if set
	onlyMissing bool   // restore only keys that do not exist
	overwrite   bool   // newer data may be destroyed
	internal    bool   // include reserved keys, whatever the prefix
	dryRun      bool
	withDeletes bool
	withLeased  bool
	queues      cli.QueueFlag
	requeue     bool

	internalIsSet bool // --internal was given, even if as false

	leases follow.Leases // the backup's leases; if nil, the cluster's are listed on demand
	// readQueues returns the keys with a prefix in queue/ at the restore point. They need values only with --queues.
	readQueues func(prefix string) iter.Seq2[*line.KeyVersion, error]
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

	QueuesLeftOut int        `json:"queues_left_out,omitzero"`
	Jobs          *jobResult `json:"jobs,omitempty"` // set only with --queues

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

// restorePrefix restores the keys with a prefix to their state at revision. old yields all keys with the prefix as of then,
// in byte order, and may be read twice. resumeFlag is the flag that selects the same point in time in a later run.
func restorePrefix(
	ctx context.Context, a *cli.App, c *client.Client, f *prefixFlags,
	revision uint64, resumeFlag string, old iter.Seq2[*line.KeyVersion, error],
) error {
	flags := *f
	flags.into = f.targetPrefix()
	if flags.needsCheck() && !flags.dryRun {
		if err := checkOnlyAdds(ctx, c, flags, old); err != nil {
			return err
		}
		flags.onlyMissing = true
		flags.withDeletes = false
	}

	diff := newPrefixDiff(flags)
	result := &diff.result
	result.Time = client.TimeOf(revision).UTC().Format(cli.TimeFormat)
	plan := restorePlan{App: a}

	// Print this before the first write: a relative time resolves differently when the command is rerun.
	beforeWrite := sync.OnceFunc(func() {
		if !f.dryRun {
			a.PrintNotice("if interrupted, resume with " + resumeFlag)
		}
	})

	var jobs *jobLoader
	if f.queues.Include {
		var err error
		jobs, err = f.planJobs(ctx, a, c, beforeWrite)
		if err != nil {
			return err
		}
		result.Jobs = &jobs.result
		beforeWrite()
	}
	if err := jobs.load(ctx, f.oldQueueKeys(), func() error { return restoreKeys(ctx, c, diff, old, &plan, beforeWrite) }); err != nil {
		return err
	}

	if diff.skipped && !f.internalIsSet {
		a.NoteSkippedKeysAt(f.prefix, true /* hasInternalFlag */)
	}
	if f.queues.CountsLeftOut() {
		result.QueuesLeftOut = f.countLeftOut(a)
	}
	return printPrefix(a, result, f, resumeFlag, &plan)
}

// restoreKeys makes the changes of a walk, or in a dry run adds them to plan.
func restoreKeys(
	ctx context.Context, c *client.Client, diff *prefixDiff, old iter.Seq2[*line.KeyVersion, error], plan *restorePlan, beforeWrite func(),
) error {
	a, f, result := plan.App, &diff.flags, &diff.result
	bar := cli.NewProgressBar(a.Stderr, "restoring "+cli.KeyField(f.prefix))
	defer bar.Clear()
	writer := &loader{
		app:    a,
		client: c,
		flags:  &importFlags{createOnly: f.onlyMissing},
		result: new(importResult),
	}
	deletes := &txnBatch{app: a, client: c, onElse: func(kept client.Txn) {
		result.Deleted -= uint64(len(kept.Then))
		result.Kept += uint64(len(kept.Then))
	}}

	err := diff.walk(ctx, c, old, func(pair mirror.Pair, change keyChange) error {
		beforeWrite()
		// In a dry run on a terminal, the list of keys shows the progress.
		if !f.dryRun || !a.Terminal {
			bar.Show(-1 /* fraction */, cli.CountText(result.Same+result.Changed+result.Added+result.Deleted, "key"))
		}
		switch {
		case f.dryRun:
			return plan.add(pair.Key, change)
		case change == deleteKey:
			return addDelete(ctx, deletes, pair, &diff.gateways)
		}
		entry := keyfile.Entry{Key: pair.Key, Value: pair.Want.Value, Replaces: pair.Have != nil}
		if pair.Want.Expiry != nil {
			entry.Expires = pair.Want.Expiry.At
		}
		return writer.add(ctx, entry)
	})
	if err != nil || f.dryRun {
		return err
	}
	if err := deletes.flush(ctx); err != nil {
		return err
	}
	return finishWrites(ctx, writer, diff)
}

// needsCheck reports whether the user has left open what happens to keys that have changed.
func (f *prefixFlags) needsCheck() bool { return !f.overwrite && !f.onlyMissing }

// checkOnlyAdds returns errNewerKeys if a restore would change or delete a key. Raising the counter of a znode loses nothing.
func checkOnlyAdds(ctx context.Context, c *client.Client, f prefixFlags, old iter.Seq2[*line.KeyVersion, error]) error {
	var count uint64
	var first string
	err := newPrefixDiff(f).walk(ctx, c, old, func(pair mirror.Pair, change keyChange) error {
		if change == deleteKey || (change == changeKey && !internalkeys.IsCounter(pair.Key)) {
			count++
			first = cmp.Or(first, pair.Key)
		}
		return nil
	})
	if err != nil || count == 0 {
		return err
	}
	return fmt.Errorf("%w: it would overwrite or delete %s, such as %.100q", errNewerKeys, cli.CountText(count, "key"), first)
}

// addDelete adds the delete of a key to a batch. The walk deletes the records of a Consul key or a znode on the assumption that
// their owner is gone, so they share its transaction.
func addDelete(ctx context.Context, deletes *txnBatch, pair mirror.Pair, gateways *gatewayState) error {
	txn := client.Txn{Then: []client.Op{client.OpDelete(pair.Key)}}
	if isConsulKV(pair.Key) { // a session may have locked the key since it was read
		txn.If = []client.Compare{client.IfModRevision(pair.Key, client.Equal, pair.Have.ModRevision)}
	}
	if isRecord := isConsulKV(pair.Key) || internalkeys.IsCounter(pair.Key); isRecord && gateways.ownerWasDeleted(pair.Key) {
		deletes.extendLast(txn)
		return nil
	}
	return deletes.add(ctx, txn, len(pair.Key))
}

// finishWrites writes what a walk has left pending, and corrects its result.
func finishWrites(ctx context.Context, writer *loader, diff *prefixDiff) error {
	if err := writer.flush(ctx); err != nil {
		return err
	}
	if counter := diff.gateways.parentCounter; counter.Key != "" {
		if _, err := internalkeys.RaiseCounter(ctx, writer.client, counter.Key, counter.Value); err != nil {
			return err
		}
	}

	// Keys that another client created or locked concurrently were kept.
	diff.result.Added -= writer.result.Existing - writer.notReplaced
	diff.result.Changed -= writer.notReplaced
	diff.result.Kept += writer.result.Existing
	return nil
}

func printPrefix(a *cli.App, result *prefixResult, f *prefixFlags, resumeFlag string, plan *restorePlan) error {
	would := ""
	if f.dryRun {
		would = "would have "
	}

	text := fmt.Sprintf("%sadded %s, changed %d and deleted %d; %d unchanged",
		would, cli.CountText(result.Added, "key"), result.Changed, result.Deleted, result.Same)
	if result.Newer > 0 && f.prefix != "" {
		text += fmt.Sprintf("; kept %d newer keys (use --delete --overwrite to remove them)", result.Newer)
	}
	if result.Kept > 0 {
		text += fmt.Sprintf("; kept %d modified keys", result.Kept)
	}
	if f.dryRun && f.needsCheck() && result.Changed+result.Deleted > 0 {
		text += "; changes and deletes require --overwrite"
	}
	if result.SkippedLeased > 0 {
		text += skippedText(result.SkippedLeased)
	}

	if f.dryRun {
		if err := plan.printSummary(result); err != nil || a.Output == cli.OutputJSON {
			return err
		}
	}
	headers := []string{"ADDED", "CHANGED", "UNCHANGED", "DELETED", "NEWER", "SKIPPED", "TIME", "KEPT"}
	cells := []any{
		result.Added, result.Changed, result.Same, result.Deleted, result.Newer, result.SkippedLeased, result.Time, result.Kept,
	}
	headers, cells, text = result.Jobs.describe(f.dryRun, headers, cells, text)
	text += fmt.Sprintf("; as of %s (to reuse this restore point, pass %s)", result.Time, resumeFlag)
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
func historicKeys(ctx context.Context, c *client.Client, prefix string, revision uint64, opts ...client.RangeOption) iter.Seq2[*line.KeyVersion, error] {
	opts = append(opts, client.Prefix(prefix), client.IncludeReserved(), client.AtRevision(revision))
	return func(yield func(*line.KeyVersion, error) bool) {
		for kv, err := range c.Range(ctx, opts...) {
			if !yield(line.FromKeyValue(kv), err) || err != nil {
				return
			}
		}
	}
}
