package history

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// MicroKind says what a step of a transaction does.
type MicroKind uint8

// Kinds of steps.
const (
	Read MicroKind = iota
	Append
)

// MicroOp is one step of a transaction, on one key. The value of a key is a list. An element is appended only once,
// so it identifies its append, and the order of the list is the order of the appends.
type MicroOp struct {
	Kind    MicroKind
	Key     string
	Element int   // element that was appended; unique for the key
	List    []int // list that was read
}

func (m MicroOp) String() string {
	if m.Kind == Append {
		return fmt.Sprintf("append %d to %s", m.Element, m.Key)
	}
	return fmt.Sprintf("read %s as %s", m.Key, Abbreviate(m.List))
}

// maxShownElements is how many elements of a list are printed.
const maxShownElements = 6

// Abbreviate returns a list as text. It shows only the end of a long list.
func Abbreviate(list []int) string {
	if len(list) <= maxShownElements {
		return fmt.Sprint(list)
	}
	return "[.. " + strings.TrimPrefix(fmt.Sprint(list[len(list)-maxShownElements:]), "[")
}

// Txn is a transaction over lists, with its steps in order. Reads without a result are omitted.
type Txn struct {
	ClientID int // has one transaction at a time
	Ops      []MicroOp
	Outcome  Outcome // Done, Unknown or Failed

	// CalledAt and ReturnedAt are the times since the start of the recorder. ReturnedAt is meaningless if the outcome is
	// Unknown.
	CalledAt, ReturnedAt time.Duration
	Revision             uint64 // the revision at which it executed, or 0 if unknown
}

func (x Txn) String() string {
	end := x.ReturnedAt.String()
	if x.Outcome == Unknown {
		end = "?"
	}
	steps := make([]string, len(x.Ops))
	for i, m := range x.Ops {
		steps[i] = m.String()
	}
	suffix := ""
	if x.Revision != 0 {
		suffix = fmt.Sprintf(" at %d", x.Revision)
	}
	return fmt.Sprintf("[%v %s] client %d: %s: %v%s", x.CalledAt, end, x.ClientID, strings.Join(steps, ", "), x.Outcome, suffix)
}

// Txns returns the recorded transactions, in the order in which they ended.
func (r *Recorder) Txns() []Txn {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]Txn(nil), r.txns...)
}

// GarbageElement replaces parts of a list that are not elements. No client appends it, so the checkers report it.
const GarbageElement = math.MinInt

// Snapshot is the values of some keys at one revision.
type Snapshot struct {
	Keys     []string // sorted; no other keys exist between the first and the last
	Revision uint64
	KVs      map[string]client.KeyValue
}

// ReadLists reads the lists at some keys at one revision, either as single keys or as a range. It records the read as
// a transaction if it succeeded.
func (r *Recorder) ReadLists(ctx context.Context, cl *client.Client, client int, asRange bool, keys ...string) (Txn, Snapshot) {
	x := Txn{ClientID: client, Outcome: Failed, CalledAt: r.Elapsed()}
	call := CallGetMany
	if asRange {
		call = CallRange
	}

	snapshot, err := readSnapshot(ctx, cl, asRange, Snapshot{Keys: keys})
	x.ReturnedAt = r.Elapsed()
	r.RecordCall(listWorkName, client, call, err)
	if err != nil {
		return x, snapshot
	}

	x.Outcome, x.Revision = Done, snapshot.Revision
	for _, key := range keys {
		read := MicroOp{Kind: Read, Key: key}
		if kv, found := snapshot.KVs[key]; found {
			read.List = parseList(string(kv.Value))
		}
		x.Ops = append(x.Ops, read)
	}
	r.recordTxn(x)
	return x, snapshot
}

// CheckReadAtRevision reads the keys of a snapshot again at its revision, and returns an error if their values differ. It
// returns no error if the run may have compacted that revision.
func (r *Recorder) CheckReadAtRevision(ctx context.Context, cl *client.Client, number int, asRange bool, snapshot Snapshot) error {
	now, err := readSnapshot(ctx, cl, asRange, snapshot)
	if r.Disturbed.Excuses(Resumed, err) {
		now, err = snapshot, nil
	}
	r.RecordCall(listWorkName, number, CallReadAtRevision, err)
	if err == nil && !reflect.DeepEqual(now, snapshot) {
		return fmt.Errorf("client %d read %v at %v, and at the same revision now %v", number, snapshot, r.Elapsed(), now)
	}
	return nil
}

// readSnapshot reads the keys of a snapshot again, at the revision of the snapshot. Revision 0 means now.
func readSnapshot(ctx context.Context, cl *client.Client, asRange bool, snapshot Snapshot) (Snapshot, error) {
	if !asRange {
		res, err := cl.GetMany(ctx, snapshot.Keys, client.AtRevision(snapshot.Revision))
		return Snapshot{Keys: snapshot.Keys, Revision: res.Revision, KVs: res.KVs}, err
	}

	read := Snapshot{Keys: snapshot.Keys, KVs: make(map[string]client.KeyValue)}
	var info client.RangeInfo
	opts := []client.RangeOption{
		client.From(snapshot.Keys[0]),
		client.To(snapshot.Keys[len(snapshot.Keys)-1] + "\x00"),
		client.AtRevision(snapshot.Revision),
		client.Info(&info),
	}
	for kv, err := range RangeOf(ctx, cl, opts...) {
		if err != nil {
			return read, err
		}
		read.KVs[kv.Key] = kv
	}
	read.Revision = info.Revision
	return read, nil
}

// Append appends element to the list at key with two calls. The first reads the list. The second writes the longer
// list, if the key still has the revision that was read.
//
// Append records two transactions: the read, and then a read and an append in one, because the condition of the write
// makes them atomic. It returns the second one, whose outcome is Failed if the condition was not met. If the list
// could not be read, Append records nothing.
//
// Each append writes the whole list, so callers move on to another key before the list gets long.
func (r *Recorder) Append(ctx context.Context, cl *client.Client, client int, key string, element int) Txn {
	x := Txn{ClientID: client, Outcome: Failed, CalledAt: r.Elapsed()}
	step := MicroOp{Kind: Append, Key: key, Element: element}
	read, revision := r.readList(ctx, cl, client, key)
	if read.Outcome != Done {
		return x // not recorded, so no checker sees it
	}
	x.CalledAt = r.Elapsed()
	x.Ops = []MicroOp{read.Ops[0], step}
	var err error
	x.Revision, x.Outcome, err = replaceList(ctx, cl, key, append(slices.Clip(read.Ops[0].List), element), revision)
	x.ReturnedAt = r.Elapsed()
	r.RecordCall(listWorkName, client, CallAppend, err)
	r.recordTxn(x)
	return x
}

// Transact reads some lists in one transaction. A second transaction appends to the first lists and reads the others,
// on the condition that none has changed. If one has changed, it reads them all again.
//
// Transact records both transactions if they got a response or may have been executed. It returns the second one.
func (r *Recorder) Transact(ctx context.Context, cl *client.Client, number int, appends, reads []string, element func() int) Txn {
	keys := slices.Concat(appends, reads)
	gets := make([]client.Op, len(keys))
	for i, key := range keys {
		gets[i] = client.OpGet(key)
	}
	read, before := r.executeTxn(ctx, cl, number, client.Txn{Then: gets}, keys, nil)
	if read.Outcome != Done {
		return read
	}
	r.recordTxn(read)

	t := client.Txn{Else: gets}
	var steps []MicroOp // the second transaction's steps, before its final reads
	for i, key := range keys {
		list, revision := []int(nil), uint64(0)
		if kv := before[i].KV; kv != nil {
			list, revision = parseList(string(kv.Value)), kv.ModRevision
		}
		t.If = append(t.If, client.IfModRevision(key, client.Equal, revision))
		steps = append(steps, MicroOp{Kind: Read, Key: key, List: list})
		if i < len(appends) {
			e := element()
			t.Then = append(t.Then, client.OpPut(key, []byte(formatList(append(slices.Clip(list), e)))))
			steps = append(steps, MicroOp{Kind: Append, Key: key, Element: e})
		}
	}
	t.Then = append(t.Then, gets...) // these reads see the appends

	x, _ := r.executeTxn(ctx, cl, number, t, keys, steps)
	if x.Outcome != Failed {
		r.recordTxn(x)
	}
	return x
}

// executeTxn executes a transaction. If its conditions hold, the transaction has done the given steps, and then read
// the keys. Otherwise it has only read the keys.
func (r *Recorder) executeTxn(ctx context.Context, cl *client.Client, number int, t client.Txn, keys []string, steps []MicroOp) (Txn, []client.OpResult) {
	x := Txn{ClientID: number, CalledAt: r.Elapsed()}
	res, err := cl.Txn(ctx, t)
	x.ReturnedAt = r.Elapsed()
	r.RecordCall(listWorkName, number, CallTxn, err)
	for _, result := range res.Results {
		if result.Err != nil {
			r.RecordCall(listWorkName, number, CallTxn, result.Err)
		}
	}
	x.Outcome = outcomeOf(err)
	if x.Outcome != Done {
		x.Ops = steps
		return x, nil
	}

	x.Revision = res.Revision
	if res.Succeeded {
		x.Ops = steps
	}

	results := res.Results[len(res.Results)-len(keys):]
	for i, key := range keys {
		step := MicroOp{Kind: Read, Key: key}
		if kv := results[i].KV; kv != nil {
			step.List = parseList(string(kv.Value))
		}
		if results[i].Err == nil { // otherwise that revision was already compacted
			x.Ops = append(x.Ops, step)
		}
	}
	return x, results
}

// listWorkName is the name of this work in the record of calls.
const listWorkName = "lists"

// readList reads and records the list at a key. It also returns the revision of the key, or 0 if it does not exist.
func (r *Recorder) readList(ctx context.Context, cl *client.Client, client int, key string) (Txn, uint64) {
	x := Txn{ClientID: client, Outcome: Failed, CalledAt: r.Elapsed()}
	kv, found, err := getIfExists(ctx, cl, key)
	x.ReturnedAt = r.Elapsed()
	r.RecordCall(listWorkName, client, CallGet, err)
	if err != nil {
		return x, 0
	}
	var list []int
	if found {
		list = parseList(string(kv.Value))
	}
	x.Outcome, x.Ops = Done, []MicroOp{{Kind: Read, Key: key, List: list}}
	r.recordTxn(x)
	return x, kv.ModRevision
}

func (r *Recorder) recordTxn(x Txn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.txns = append(r.txns, x)
}

func getIfExists(ctx context.Context, cl *client.Client, key string) (client.KeyValue, bool, error) {
	kv, err := cl.Get(ctx, key)
	if errors.Is(err, client.ErrNotFound) {
		return kv, false, nil
	}
	return kv, err == nil, err
}

// notExecutedErrors are the errors after which a write was not executed, and never will be.
var notExecutedErrors = []error{client.ErrConditionFailed, client.ErrUnavailable, client.ErrOverloaded, client.ErrInvalid}

// replaceList writes a list if the key still has the given revision, or if the revision is 0 and the key does not
// exist. It returns the new revision.
func replaceList(ctx context.Context, cl *client.Client, key string, list []int, revision uint64) (uint64, Outcome, error) {
	res, err := cl.Put(ctx, key, []byte(formatList(list)), client.IfRevision(revision))
	return res.Revision, outcomeOf(err), err
}

// outcomeOf returns the outcome of a write that returned err.
func outcomeOf(err error) Outcome {
	switch {
	case err == nil:
		return Done
	case errors.Is(err, client.ErrOutcomeUnknown): // check this first, because it may wrap one of the errors below
		return Unknown
	case matchesAny(err, notExecutedErrors):
		return Failed
	default:
		return Unknown
	}
}

// formatList returns the stored text of a list: its elements, separated by spaces.
func formatList(list []int) string {
	return strings.Trim(fmt.Sprint(list), "[]")
}

func parseList(text string) []int {
	parts := strings.Split(text, " ")
	list := make([]int, len(parts))
	for i, part := range parts {
		n, err := strconv.Atoi(part)
		if err != nil {
			n = GarbageElement
		}
		list[i] = n
	}
	return list
}
