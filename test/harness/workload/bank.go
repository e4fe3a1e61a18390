package workload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Bank transfers money between accounts on different shards, and opens and closes accounts. The total is constant, so
// each consistent read of all accounts must see it: ranges, transactions, reads at a revision, and a watch after each
// revision.
type Bank struct {
	Recorder    *history.Recorder
	Accounts    int
	Pause       time.Duration // maximum pause between two calls of a client
	CallTimeout time.Duration

	firstErr firstError

	mu                 sync.Mutex // guards the fields below
	readCount          int
	watchedChangeCount int
}

const (
	bankWorkName = "bank"
	bankPrefix   = "bank/"
	bankDeposit  = 100 // the initial balance of each account
)

func (w *Bank) accountKey(i int) string { return bankPrefix + strconv.Itoa(i) }

func (w *Bank) expectedTotal() int { return w.Accounts * bankDeposit }

// openAccounts opens all accounts, unless another client has already done so.
func (w *Bank) openAccounts(ctx context.Context, cl *client.Client) error {
	txn := client.Txn{If: []client.Compare{client.IfNoneNewer(0, client.Prefix(bankPrefix))}}
	for i := range w.Accounts {
		txn.Then = append(txn.Then, client.OpPut(w.accountKey(i), strconv.AppendInt(nil, bankDeposit, 10)))
	}
	_, err := cl.Txn(ctx, txn)
	return err
}

// Run is the work of one client until ctx ends.
func (w *Bank) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	opened, reads := false, repeatLimiter{}
	for pauseRandomly(ctx, rng, w.Pause) {
		callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		read := rng.IntN(2) == 0
		switch {
		case !opened:
			err := w.openAccounts(callCtx, cl)
			w.Recorder.RecordCall(bankWorkName, number, history.CallTxn, err)
			opened = err == nil
		case reads.limitRepeats(read):
			call, err := w.readAccounts(callCtx, cl, rng)
			w.Recorder.RecordCall(bankWorkName, number, call, err)
		default:
			w.Recorder.RecordCall(bankWorkName, number, history.CallTxn, w.transfer(callCtx, cl, rng))
		}
		cancel()
	}
}

// transfer transfers a part of an account's money, or all of it, which closes the account.
func (w *Bank) transfer(ctx context.Context, cl *client.Client, rng *rand.Rand) error {
	from := w.accountKey(rng.IntN(w.Accounts))
	to := w.accountKey(rng.IntN(w.Accounts))
	fifths := rng.IntN(5)
	if from == to {
		return nil
	}

	readAhead := rng.IntN(4)
	_, err := cl.Transact(ctx, func(tx *client.Tx) error {
		// The gets below then need no request, and only this read validates them. An error fails the attempt.
		switch readAhead {
		case 0:
			_, _ = tx.GetMany([]string{from, to})
		case 1:
			_, _ = collectAll(tx.Range(client.From(from), client.To(from+"\x00")))
		}

		fromBalance, err := balance(tx.Get(from))
		if err != nil {
			return err
		}
		toBalance, err := balance(tx.Get(to))
		if err != nil || fromBalance == 0 {
			return err
		}

		amount := fromBalance
		if fifths > 0 {
			amount = max(fromBalance*fifths/5, 1)
		}
		if amount == fromBalance {
			err = tx.Delete(from)
		} else {
			err = tx.Put(from, strconv.AppendInt(nil, int64(fromBalance-amount), 10))
		}
		return errors.Join(err, tx.Put(to, strconv.AppendInt(nil, int64(toBalance+amount), 10)))
	})
	return err
}

// balance returns the balance of an account that was read. A closed account has 0.
func balance(kv client.KeyValue, err error) (int, error) {
	if errors.Is(err, client.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(string(kv.Value))
}

// readAccounts reads all accounts in one of several ways, and checks their sum.
func (w *Bank) readAccounts(ctx context.Context, cl *client.Client, rng *rand.Rand) (history.Call, error) {
	var accounts []client.KeyValue
	call := history.CallRange
	source := "a range"
	revision := uint64(0)
	var err error

	switch rng.IntN(4) {
	case 0:
		call, source = history.CallGetMany, "single reads"
		keys := make([]string, w.Accounts)
		for i := range keys {
			keys[i] = w.accountKey(i)
		}
		var res client.GetManyResult
		res, err = cl.GetMany(ctx, keys)
		revision = res.Revision
		for _, kv := range res.KVs {
			accounts = append(accounts, kv)
		}

	case 1:
		source = "a transaction" // a read-only transaction
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			accounts = accounts[:0]
			for kv, err := range tx.Range(client.Prefix(bankPrefix)) {
				if err != nil {
					return err
				}
				accounts = append(accounts, kv)
			}
			return nil
		})

	default:
		var info client.RangeInfo
		opts := []client.RangeOption{client.Prefix(bankPrefix), client.Info(&info)}
		if rng.IntN(2) == 0 {
			source = "a snapshot"
			opts = append(opts, client.Snapshot())
		}
		for kv, rangeErr := range history.RangeOf(ctx, cl, opts...) {
			err = rangeErr
			if err != nil {
				break
			}
			accounts = append(accounts, kv)
		}
		revision = info.Revision
	}
	if err != nil {
		return call, err
	}

	w.mu.Lock()
	w.readCount++
	w.mu.Unlock()
	w.firstErr.set(w.checkTotal(source, revision, accounts))
	return call, nil
}

// checkTotal returns an error if the total of the accounts is wrong.
func (w *Bank) checkTotal(source string, revision uint64, accounts []client.KeyValue) error {
	sum := 0
	for _, kv := range accounts {
		n, err := strconv.Atoi(string(kv.Value))
		if err != nil {
			return fmt.Errorf("%s: the balance is %q in account %s", source, kv.Value, kv.Key)
		}
		sum += n
	}
	if sum == w.expectedTotal() || (sum == 0 && len(accounts) == 0) { // the accounts are not opened yet
		return nil
	}

	slices.SortFunc(accounts, func(a, b client.KeyValue) int { return int(int64(a.ModRevision) - int64(b.ModRevision)) })
	text := ""
	for _, kv := range accounts {
		text += fmt.Sprintf(" %s=%s@%d", kv.Key, kv.Value, kv.ModRevision)
	}
	return fmt.Errorf("%s at revision %d: the bank has %d, want %d:%s", source, revision, sum, w.expectedTotal(), text)
}

// Watch watches all accounts until ctx ends, and checks their total after each revision.
func (w *Bank) Watch(ctx context.Context, cl *client.Client) {
	for ctx.Err() == nil {
		state, last := make(map[string]client.KeyValue), uint64(0)
		opened := false
		checkAt := func(revision uint64) {
			accounts := make([]client.KeyValue, 0, len(state))
			for _, kv := range state {
				accounts = append(accounts, kv)
			}
			opened = opened || len(accounts) > 0
			if opened && len(accounts) == 0 {
				w.firstErr.set(fmt.Errorf("a watch has no accounts at revision %d", revision))
			}
			w.firstErr.set(w.checkTotal("a watch", revision, accounts))
		}

		for u, err := range cl.Watch(ctx, client.Prefix(bankPrefix), client.Initial()) {
			if err != nil {
				w.firstErr.set(w.Recorder.Disturbed.CheckLoss(history.Resumed, err))
				break // start a new watch
			}
			if u.Initial {
				for _, e := range u.Events {
					state[e.KV.Key] = e.KV
				}
				if u.Revision != 0 {
					checkAt(u.Revision)
				}
				continue
			}

			for _, e := range u.Events {
				if e.KV.ModRevision != last && last != 0 {
					checkAt(last)
				}
				last = e.KV.ModRevision
				if e.Deleted {
					delete(state, e.KV.Key)
				} else {
					state[e.KV.Key] = e.KV
				}
				w.mu.Lock()
				w.watchedChangeCount++
				w.mu.Unlock()
			}
			if len(u.Events) > 0 {
				checkAt(last)
			}
		}

		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
		}
	}
}

// Check reads the total once more, and returns the first error of the whole run.
func (w *Bank) Check(ctx context.Context, cl *client.Client) error {
	for range 4 {
		if _, err := w.readAccounts(ctx, cl, rand.New(rand.NewPCG(1, 1))); err != nil {
			return err
		}
	}
	return w.firstErr.get()
}

func (w *Bank) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("all accounts were read %d times, and watches returned %d changes", w.readCount, w.watchedChangeCount)
}

// ReadMirror reads all accounts in a mirror of the bank's cluster, together with the mirror's cursor, a key that says how
// far the mirror has come. If the cursor says that the mirror is consistent, the total must be right.
func (w *Bank) ReadMirror(ctx context.Context, cl *client.Client) (consistent bool, err error) {
	var accounts []client.KeyValue
	var cursor mirror.Cursor
	// A snapshot shows one state of the mirror, even if this state existed only for a millisecond.
	for kv, err := range cl.Range(ctx, client.IncludeReserved(), client.Snapshot(), client.From(bankPrefix), client.To(mirror.CursorKey+"\x00")) {
		switch {
		case err != nil:
			return false, err
		case kv.Key != mirror.CursorKey:
			accounts = append(accounts, kv)
		default:
			if err := json.Unmarshal(kv.Value, &cursor); err != nil {
				return false, err
			}
		}
	}

	if cursor.Consistent {
		w.firstErr.set(w.checkTotal("the mirror", cursor.Revision, accounts))
	}
	return cursor.Consistent, nil
}
