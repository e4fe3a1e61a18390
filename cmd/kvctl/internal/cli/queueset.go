package cli

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync/atomic"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// MaxParallelQueues limits the queues that a command reads or purges concurrently.
	MaxParallelQueues = 64
	queuesPerPage     = 256
)

// QueueFlag is --queues, which adds the QueueSet of a prefix to a command.
type QueueFlag struct {
	Include bool
	cmd     *cobra.Command
}

// AddFlag adds the flag to cmd.
func (f *QueueFlag) AddFlag(cmd *cobra.Command, usage string) {
	f.cmd = cmd
	cmd.Flags().BoolVar(&f.Include, "queues", false, usage+"; --queues=false leaves them out without counting them")
}

// CountsLeftOut reports whether the user has left open what happens to the queues.
func (f *QueueFlag) CountsLeftOut() bool {
	return !f.Include && (f.cmd == nil || !f.cmd.Flags().Changed("queues"))
}

// QueueCounts says what a command has done with a QueueSet, in JSON output.
type QueueCounts struct {
	Queues  int `json:"queues,omitzero"`
	Jobs    int `json:"jobs,omitzero"`
	LeftOut int `json:"queues_left_out,omitzero"`
}

// Text formats the queues that a command has included.
func (n QueueCounts) Text() string {
	return CountText(n.Jobs, "job") + " in " + CountText(n.Queues, "queue")
}

// QueueOf returns the queue to which a key belongs. A companion counts as a part of the queue whose dead letters it has.
func QueueOf(key string) (_ queue.Prefix, ok bool) {
	p, _, _, ok := queue.Split(key)
	if !ok || !queue.IsPrefix(string(p)) {
		return "", false
	}
	if parent, isCompanion := p.Parent(); isCompanion {
		return parent, true
	}
	return p, true
}

// QueueSet is the queues whose names begin with a prefix.
type QueueSet string

// QueueOf is the function QueueOf for the keys of these queues.
func (s QueueSet) QueueOf(key string) (_ queue.Prefix, ok bool) {
	p, ok := QueueOf(key)
	return p, ok && p.IsUnder(string(s))
}

// KeyPrefixes returns disjoint prefixes that cover the keys of the queues, and perhaps other queues too.
func (s QueueSet) KeyPrefixes() []string {
	tagged, untagged := queue.Root+string(s), queue.Root+"{"+string(s)
	if _, hasTag := slot.OfPrefix([]byte(s)); hasTag || strings.HasPrefix(untagged, tagged) {
		return []string{tagged}
	}
	return []string{tagged, untagged}
}

// RequireAll fails unless the user may read every queue that the set can have. Lists and ranges omit the others without an error.
func (s QueueSet) RequireAll(ctx context.Context, c *client.Client, opts ...client.GetOption) error {
	for _, name := range []string{"any-queue", "{any-queue}"} {
		_, err := c.Get(ctx, queue.PrefixOf(string(s)+name).PauseKey(), opts...)
		switch {
		case errors.Is(err, client.ErrDenied):
			return fmt.Errorf("--queues needs permission for all queues whose names begin with %.100q: %w", string(s), err)
		case err != nil && !errors.Is(err, client.ErrNotFound):
			return err
		}
	}
	return nil
}

// Keys yields the keys of the queues. Each queue's keys are in order.
func (s QueueSet) Keys(ctx context.Context, c *client.Client, opts ...client.RangeOption) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for _, prefix := range s.KeyPrefixes() {
			for kv, err := range c.Range(ctx, append([]client.RangeOption{client.Prefix(prefix), client.IncludeReserved()}, opts...)...) {
				if _, ok := s.QueueOf(kv.Key); !ok && err == nil {
					continue
				}
				if !yield(kv, err) || err != nil {
					return
				}
			}
		}
	}
}

// list returns the queues that the user may read. After an error, it returns those that it has found.
func (s QueueSet) list(ctx context.Context, c *client.Client) (map[queue.Prefix]bool, error) {
	namePrefixes := []string{string(s)}
	if len(s.KeyPrefixes()) > 1 { // the name of a companion has a tag even if its queue's name has none
		namePrefixes = append(namePrefixes, "{"+string(s))
	}

	found := make(map[queue.Prefix]bool)
	for _, prefix := range namePrefixes {
		for token, more := "", true; more; more = token != "" {
			names, next, err := concurrency.QueuePage(ctx, c, queuesPerPage, token, concurrency.NamePrefix(prefix))
			if err != nil {
				return found, err
			}
			for _, name := range names {
				if p, ok := s.QueueOf(queue.PrefixOf(name).PauseKey()); ok {
					found[p] = true
				}
			}
			token = next
		}
	}
	return found, nil
}

// Delete purges the queues and ends their pauses. After an error, the result counts what is known to be deleted.
func (s QueueSet) Delete(ctx context.Context, c *client.Client) (QueueCounts, error) {
	found, err := s.list(ctx, c)
	if err != nil {
		return QueueCounts{}, err
	}

	var queues, jobs atomic.Int64
	purges, failed := errgroup.WithContext(context.WithoutCancel(ctx)) // an error cancels no write
	purges.SetLimit(MaxParallelQueues)
	for p := range found {
		if failed.Err() != nil {
			break
		}
		purges.Go(func() error {
			n, err := concurrency.NewQueue(c, p.Name()).Purge(ctx)
			jobs.Add(int64(n))
			if err != nil {
				return err
			}
			if _, err := c.Txn(ctx, client.Txn{Then: []client.Op{client.OpDelete(p.PauseKey()), client.OpDelete(p.Companion().PauseKey())}}); err != nil {
				return err
			}
			queues.Add(1)
			return nil
		})
	}
	err = purges.Wait()
	return QueueCounts{Queues: int(queues.Load()), Jobs: int(jobs.Load())}, err
}

// CountLeftOut counts the queues that a command has left out of its prefix, and says so. internal is the flag that includes reserved
// keys. The command has done its work, so a shard that is unavailable must neither fail it nor delay it for long.
func (a *App) CountLeftOut(ctx context.Context, c *client.Client, s QueueSet, internal bool) int {
	if internal && strings.HasPrefix(queue.Root+string(s), string(s)) {
		return 0 // the prefix has included their keys
	}
	ctx, cancel := context.WithTimeout(ctx, DefaultTimeout)
	defer cancel()

	var found map[queue.Prefix]bool
	keys, err := c.Internal().Readable(ctx)
	// While permissions are only observed, the list would be reported as a denial of a command that needs no such permission.
	if err == nil && (keys.IsGranted(queue.Root) || !keys.Covers(queue.Root)) {
		found, err = s.list(ctx, c)
	}
	a.NoteLeftOut(s, len(found), err)
	return len(found)
}

// NoteLeftOut says how many queues a command has left out of its prefix. err is why it could not count them all.
func (a *App) NoteLeftOut(s QueueSet, count int, err error) {
	under := ""
	if s != "" {
		under = fmt.Sprintf(" under %.100q", string(s))
	}
	switch {
	case err != nil && !errors.Is(err, client.ErrDenied):
		a.PrintNotice(fmt.Sprintf("left out %d or more queues%s: pass --queues to include them (the count failed: %v)", count, under, err))
	case count > 0:
		a.PrintNotice(fmt.Sprintf("left out %s%s: pass --queues to include their jobs", CountText(count, "queue"), under))
	}
}
