package queue

import "strings"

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

// workerMark begins the suffix that names the worker, as in "card declined [failed on kvd worker web:1]". It is readable because the
// lists of 1.5 show the whole record as the reason. The two share a record so that every consumer moves and deletes both, and no ack has
// a further key to delete. Below level.FailureWorkers, a record names no worker.
const workerMark = "[failed on kvd worker "

// Encode returns the value of the record, which is empty if there is nothing to record.
func (f Failure) Encode() []byte {
	// Only the last mark counts, so a reason that contains one always gets a suffix, and a worker must not contain one.
	if f.Worker == "" && !strings.Contains(f.Reason, workerMark) {
		return []byte(f.Reason)
	}
	suffix := workerMark + strings.ReplaceAll(f.Worker, workerMark, "("+workerMark[1:]) + "]"
	if f.Reason == "" {
		return []byte(suffix)
	}
	return []byte(f.Reason + " " + suffix)
}

// DecodeFailure is the inverse of Failure.Encode.
func DecodeFailure(value []byte) Failure {
	text := string(value)
	mark := strings.LastIndex(text, workerMark)
	if mark < 0 || !strings.HasSuffix(text, "]") {
		return Failure{Reason: text}
	}
	return Failure{Reason: strings.TrimSuffix(text[:mark], " "), Worker: text[mark+len(workerMark) : len(text)-1]}
}
