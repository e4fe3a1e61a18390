package queue

import "bytes"

// Status says whether a queue is late, and why. The leader of its shard decides it; see shard/queues/status.go.
type Status string

// The statuses. A queue has the first that applies.
const (
	StatusPaused   Status = "paused"
	StatusNoWorker Status = "no_worker"
	StatusFailing  Status = "failing"
	StatusBehind   Status = "behind"
	StatusOK       Status = "ok"
)

// Failure is the value of a last error, or of the reason of a dead letter. Both fields are UTF-8, and either can be empty.
type Failure struct{ Reason, Worker string }

// workerMark separates the reason from the worker, and cannot occur in either. They share a record so that every consumer moves and
// deletes both, and no ack has a further key to delete. Below level.FailureWorkers, a record has only the reason.
const workerMark = 0xff

// Encode returns the value of the record, which is empty if there is nothing to record.
func (f Failure) Encode() []byte {
	value := []byte(f.Reason)
	if f.Worker == "" {
		return value
	}
	return append(append(value, workerMark), f.Worker...)
}

// DecodeFailure is the inverse of Failure.Encode.
func DecodeFailure(value []byte) Failure {
	reason, worker, _ := bytes.Cut(value, []byte{workerMark})
	return Failure{Reason: string(reason), Worker: string(worker)}
}
