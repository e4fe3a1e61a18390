package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/history"
)

const groupedLists = "grouped-lists"

var _ = registerFeatures(feature{name: groupedLists, percent: 20, start: startGroupedLists})

// startGroupedLists lists directories whose keys are on all shards, while transactions rename one of them. It also lists queues.
func startGroupedLists(s *swarm) {
	s.runClients(groupedLists, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		l := groupLister{swarm: s, client: cl, rng: rng}
		for _, suffix := range []string{"", "/inner", "0"} { // the second lies between the parts of the first
			l.queues = append(l.queues, fmt.Sprintf("{%s%d}/q%s", groupedLists, number, suffix))
		}
		steps := []func(context.Context) error{l.rename, l.listDirectories, l.listDirectories, l.push, l.listQueues}
		for sleepFor(ctx, durationBelow(rng, s.paced(time.Second))) {
			s.recorder.RecordCall(groupedLists, number, history.CallRequest, oneOf(rng, steps...)(s.deadline(5*time.Second)))
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		return errorOf(cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+groupedLists), client.IncludeReserved()))
	})
}

type groupLister struct {
	*swarm
	client                *client.Client
	rng                   *rand.Rand
	queues                []string
	hasRenamed, hasPushed bool
}

// rename leaves one of the directories b/ and y/, next to a fixed one and to the keys at its two ends.
func (l *groupLister) rename(ctx context.Context) error {
	from, to := "b/", "y/"
	if l.rng.IntN(2) == 0 {
		from, to = to, from
	}
	ops := []client.Op{client.OpPut(groupedLists+"/m.", nil), client.OpPut(groupedLists+"/m0", nil)}
	for i := range 4 {
		key := func(directory string) string { return fmt.Sprint(groupedLists, "/", directory, i) }
		ops = append(ops, client.OpDelete(key(from)), client.OpPut(key(to), nil), client.OpPut(key("m/"), nil))
	}
	_, err := l.client.Txn(ctx, client.Txn{Then: ops})
	l.hasRenamed = l.hasRenamed || err == nil
	return err
}

func (l *groupLister) listDirectories(ctx context.Context) error {
	var got []string
	for entry, err := range l.client.List(ctx, groupedLists+"/", "" /* after */) {
		if err != nil {
			return err
		}
		got = append(got, entry.Name[len(groupedLists)+1:])
	}
	isComplete := slices.Equal(got, []string{"b/", "m.", "m/", "m0"}) || slices.Equal(got, []string{"m.", "m/", "m0", "y/"})
	if !isComplete && (l.hasRenamed || len(got) > 0) {
		l.report(fmt.Errorf("a grouped list has the entries %q, want m., m/, m0 and one of b/ and y/", got))
	}
	return nil
}

// push adds waiting and delayed messages to each queue, until it is known to have them.
func (l *groupLister) push(ctx context.Context) error {
	if l.hasPushed {
		return l.listQueues(ctx)
	}
	for _, name := range l.queues {
		for _, delay := range []time.Duration{0, 0, time.Hour} {
			if err := concurrency.NewQueue(l.client, name).PushWith(ctx, nil, concurrency.PushDelay(delay)); err != nil {
				return err
			}
		}
	}
	l.hasPushed = true
	return nil
}

func (l *groupLister) listQueues(ctx context.Context) error {
	names, _, err := concurrency.QueuePage(ctx, l.client, 100, "" /* token */, concurrency.NamePrefix("{"+groupedLists))
	if err != nil || !l.hasPushed {
		return err
	}
	stats, err := concurrency.StatsOfQueues(ctx, l.client, names)
	if err != nil {
		return err
	}
	for _, name := range l.queues {
		if i := slices.Index(names, name); i < 0 || slices.Contains(names[i+1:], name) || stats[i].Waiting < 2 {
			l.report(fmt.Errorf("a grouped list has the queues %q with the depths %+v, want %s once with its messages", names, stats, name))
		}
	}
	return nil
}
