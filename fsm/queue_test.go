package fsm

import (
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

var jobs = queue.PrefixOf("jobs")

func takeCommand(endedBuckets ...string) *logpb.Command {
	op := &logpb.Take{Prefix: []byte(jobs), Count: 1, Timer: &logpb.KeyTTL{TtlMs: 1000}, EndedBuckets: endedBuckets}
	return &logpb.Command{Op: &logpb.Command_Take{Take: op}}
}

// newMachineWithTaken returns a machine in which one message is taken, with the message's bucket and key.
func newMachineWithTaken(t *testing.T) (m *machine, bucket, key string) {
	m = newMachine(t)
	m.clockMs = 5000
	position := queue.Position(0, 1, 1)
	m.wantOutcome(put(jobs.Key(queue.Waiting, position), string(queue.Encode(0, []byte("job")))), OK)
	m.wantTaken(takeCommand(), 1)

	bucket = queue.OwnBucket(position + ".1")
	key = jobs.Key(queue.Taken, bucket+"/"+position+".1")
	m.wantValue(key, string(queue.Encode(1, []byte("job"))))
	return m, bucket, key
}

func (m *machine) wantTaken(c *logpb.Command, want uint32) {
	m.t.Helper()
	code := OK
	if want == 0 {
		code = ElseExecuted
	}
	if got := m.wantOutcome(c, code).DeletedCount; got != want {
		m.t.Errorf("got %d messages, want %d", got, want)
	}
}

// TestTakeChecksBuckets: a message is delivered again only while its timer is gone, whatever the leader has seen.
func TestTakeChecksBuckets(t *testing.T) {
	m, bucket, key := newMachineWithTaken(t)
	m.wantTaken(takeCommand(bucket), 0)

	m.clockMs = 6001
	m.wantOutcome(expireCommand(jobs.Key(queue.Timers, bucket)), OK)
	m.crash()
	m.wantTaken(takeCommand(bucket), 1)
	m.wantValue(key, "")
	m.wantTaken(takeCommand(bucket), 0)
}

// TestTakeWaitsForIntent: a message that a prepared transaction has read is not delivered again.
func TestTakeWaitsForIntent(t *testing.T) {
	m, bucket, key := newMachineWithTaken(t)
	m.clockMs = 6001
	m.wantOutcome(expireCommand(jobs.Key(queue.Timers, bucket)), OK)

	id, part := newTxnID(1, 1), txn(nil, nil, nil)
	part.GetTxn().Reads = []*logpb.Read{{Key: []byte(key)}}
	prepared := m.wantOutcome(prepareCommand(id, 1, part), OK)
	m.wantOutcome(takeCommand(bucket), Blocked)

	m.wantOutcome(commitCommand(id, prepared.Revision+1), OK)
	m.wantTaken(takeCommand(bucket), 1)
}
