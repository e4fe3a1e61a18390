package backup

import (
	"bytes"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/proto/queue"
)

// savedQueue is what a file or a backup has of a queue and its companion, and how that compares with the cluster. Package
// proto/queue describes the keys. A job changes its key with its state, so jobs are matched by their push IDs, and next jobs by
// their records.
type savedQueue struct {
	prefix  queue.Prefix
	jobs    []string               // the keys of the messages, including next jobs
	records map[string]savedRecord // all other keys

	// These are set by compare.
	missing   []string // the jobs to add
	present   int
	nameInUse int
	hasJobs   bool                             // the cluster's queue has any, whether saved or not
	pauses    map[queue.Prefix]client.KeyValue // in the cluster
}

type savedRecord struct {
	value   []byte
	expires time.Time
}

// isJob reports whether a key of a queue has the payload of a job.
func isJob(key string) bool {
	_, part, _, _ := queue.Split(key)
	_, _, isMessage := queue.StateOf(key)
	return isMessage || part == queue.NextMessages
}

func (q *savedQueue) add(e keyfile.Entry) error {
	if !isJob(e.Key) {
		q.records[e.Key] = savedRecord{value: bytes.Clone(e.Value), expires: e.Expires}
		return nil
	}
	if _, _, err := queue.Decode(e.Value); err != nil {
		return fmt.Errorf("the value of %.200q is %w", e.Key, err)
	}
	q.jobs = append(q.jobs, e.Key)
	return nil
}

// nameOf returns the name that a message holds, or "".
func (q *savedQueue) nameOf(p queue.Prefix, id string) string {
	get := func(key string) (queue.Entry, error) { return queue.Entry{Key: key, Value: q.records[key].value}, nil }
	name, _ := p.NameOf(get, id) // get never fails
	return name
}

// nextRecordOf returns the key of the record that describes the message of a next job.
func nextRecordOf(p queue.Prefix, messageKey string) string {
	hash, _ := p.HashOf(messageKey, queue.NextMessages)
	return p.Key(queue.NextJobs, hash)
}

// compare decides which jobs are missing. live yields the cluster's keys under the queue's prefix.
func (q *savedQueue) compare(live iter.Seq2[client.KeyValue, error]) error {
	pushIDs := make(map[string]bool)
	names := make(map[string][]byte) // locations, and the records of next jobs
	q.pauses = make(map[queue.Prefix]client.KeyValue)
	for kv, err := range live {
		if err != nil {
			return err
		}
		if owner, _ := cli.QueueOf(kv.Key); owner != q.prefix {
			continue
		}
		switch p, part, _, _ := queue.Split(kv.Key); {
		case kv.Key == p.PauseKey():
			q.pauses[p] = kv
		case part == queue.Locations || part == queue.NextJobs:
			names[kv.Key] = kv.Value
		case part == queue.NextMessages:
			q.hasJobs = true
		case isJob(kv.Key):
			id, _ := p.IDOf(kv.Key)
			pushIDs[queue.PushID(queue.PositionOf(id))] = true
			q.hasJobs = true
		}
	}

	// The next jobs sort after the jobs that they follow.
	slices.Sort(q.jobs)
	q.jobs = slices.Compact(q.jobs)
	for _, key := range q.jobs {
		isPresent, nameInUse, err := q.match(key, pushIDs, names)
		switch {
		case err != nil:
			return err
		case isPresent:
			q.present++
		case nameInUse:
			q.nameInUse++
		default:
			q.missing = append(q.missing, key)
		}
	}
	return nil
}

// match looks for a job in the cluster's queue. It adds a missing one to pushIDs, because joined files can have it in two states.
func (q *savedQueue) match(key string, pushIDs map[string]bool, names map[string][]byte) (isPresent, nameInUse bool, _ error) {
	p, part, _, _ := queue.Split(key)
	isLive := func(key string) bool {
		_, ok := names[key]
		return ok
	}
	isOtherNext := func(record string) bool {
		return isLive(record) && !bytes.Equal(names[record], q.records[record].value)
	}

	if part == queue.NextMessages {
		record := nextRecordOf(p, key)
		next, ok := queue.DecodeNext(q.records[record].value)
		if !ok {
			return false, false, fmt.Errorf("the next job %.200q has no valid record %.200q", key, record)
		}
		hasOtherJob := isLive(p.LocationKey(next.Name)) && !pushIDs[next.After]
		return isLive(record) && !isOtherNext(record), isOtherNext(record) || hasOtherJob, nil
	}

	id, _ := p.IDOf(key)
	pushID := queue.PushID(queue.PositionOf(id))
	if pushIDs[pushID] {
		return true, false, nil
	}
	if name := q.nameOf(p, id); name != "" {
		record, _ := p.NextKeys(name)
		nameInUse = isLive(p.LocationKey(name)) || isOtherNext(record)
	}
	pushIDs[pushID] = !nameInUse
	return false, nameInUse, nil
}

// txnOf returns the transaction that adds a job with its records. If the job holds a name, its second condition is that this is free.
func (q *savedQueue) txnOf(e keyfile.Entry) client.Txn {
	txn := client.Txn{If: []client.Compare{client.IfMissing(e.Key)}, Then: []client.Op{opPutReserved(e.Key, e.Value)}}
	addRecord := func(key string, opts ...client.PutOption) {
		if record, ok := q.records[key]; ok {
			txn.Then = append(txn.Then, opPutReserved(key, record.value, opts...))
		}
	}

	p, part, bucket, _ := queue.Split(e.Key)
	if part == queue.NextMessages {
		addRecord(nextRecordOf(p, e.Key))
		return txn
	}

	id, _ := p.IDOf(e.Key)
	addRecord(p.NameKey(id))
	if name := q.nameOf(p, id); name != "" {
		txn.If = append(txn.If, client.IfMissing(p.LocationKey(name)))
		txn.Then = append(txn.Then, opPutReserved(p.LocationKey(name), p.Location(e.Key)))
	}
	if part == queue.Dead {
		addRecord(p.Key(queue.Reasons, id))
	} else {
		addRecord(p.LastErrorKey(id))
	}

	// Without a timer, a taken job is delivered again, and a delayed one waits for its due time.
	timer := p.Key(queue.Timers, bucket)
	if expires := q.records[timer].expires; time.Now().Before(expires) {
		addRecord(timer, withTTLUntil(expires))
	}
	return txn
}

func opPutReserved(key string, value []byte, opts ...client.PutOption) client.Op {
	return client.OpPut(key, value, append(opts, client.AllowReserved())...)
}
