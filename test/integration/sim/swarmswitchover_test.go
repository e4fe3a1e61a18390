package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// writeToStandbyDuringFaults tries all kinds of writes to the mirrored keys and their leases, from the mirror's first write on.
func (s *swarm) writeToStandbyDuringFaults(m *runningMirror, prefix string) {
	rng := s.random("standby writer")
	s.duringFaults(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, 10*time.Second)) {
			kv, err := m.target.Get(ctx, fmt.Sprint(prefix, rng.IntN(6)))
			if err == nil {
				s.report(checkDeniesWrites(s.deadline(recoverTimeout), m.target, kv.Key, max(kv.Lease, 1)))
			}
		}
	})
}

// readStandbyDuringFaults checks that no reader sees a part of a sync. A writer points a key at a record that it has just put into
// another partition. A sync copies the pointer first, so only during one does the standby have a pointer without its record.
func (s *swarm) readStandbyDuringFaults(m *runningMirror) {
	const pointer, records = "synced/latest", "{consul/synced}k"
	cl, rng := s.connect("synced"), s.random("synced")
	write := func(ctx context.Context, record string) {
		ctx, cancel := context.WithTimeout(ctx, s.callTimeout())
		defer cancel()
		if _, err := cl.Put(ctx, record, nil, client.AllowReserved()); err == nil {
			_, _ = cl.Put(ctx, pointer, []byte(record))
		}
	}
	s.duringFaults(func(ctx context.Context) {
		for i := 0; sleepFor(ctx, durationBelow(rng, 5*time.Second)); i++ {
			write(ctx, fmt.Sprint(records, i))
		}
	})

	s.duringFaults(func(ctx context.Context) {
		for update, err := range m.target.Watch(ctx, client.Prefix(pointer)) {
			if err != nil {
				return
			}
			for _, e := range update.Events {
				if _, err := m.target.Get(ctx, string(e.KV.Value)); errors.Is(err, client.ErrNotFound) {
					s.report(fmt.Errorf("the standby has served a pointer to %q, but not that record", e.KV.Value))
				}
			}
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, pointerErr := cl.Delete(ctx, pointer)
		_, recordsErr := cl.DeletePrefix(ctx, records)
		return errors.Join(pointerErr, recordsErr)
	})
}

// promoteAmongRivals promotes a standby while other promotions give up: one of the same standby, and one of a standby whose
// mirror has stopped. None of them may reopen the source once the standby has taken over.
func (s *swarm) promoteAmongRivals(ctx context.Context, source, standby, rival *client.Client) (mirror.Promotion, error) {
	rng := s.random("rivals")
	promote := func(target *client.Client, timeout time.Duration) (mirror.Promotion, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return mirror.Promote(ctx, target, mirror.PromoteOptions{Source: source})
	}

	var rivals sync.WaitGroup
	for _, target := range []*client.Client{standby, rival} {
		delay := durationBelow(rng, time.Second)
		timeout := durationBelow(rng, s.scaled(time.Second))
		rivals.Go(func() {
			time.Sleep(delay)
			if _, err := promote(target, timeout); err == nil && target == rival {
				s.report(errors.New("a standby without the last changes was promoted"))
			}
		})
	}

	time.Sleep(durationBelow(rng, time.Second))
	promotion, err := promote(standby, recoverTimeout)
	rivals.Wait()
	if errors.Is(err, mirror.ErrConflict) {
		promotion, err = promote(standby, recoverTimeout)
	}
	if err != nil {
		return promotion, err
	}

	if _, err := promote(rival, s.scaled(5*time.Second)); !errors.Is(err, mirror.ErrConflict) {
		s.report(fmt.Errorf("the promotion of a second standby: got %w, want ErrConflict", err))
	}
	if isWritable(s.t, source) || isWritable(s.t, rival) {
		s.report(errors.New("two clusters accept writes"))
	}
	return promotion, nil
}
