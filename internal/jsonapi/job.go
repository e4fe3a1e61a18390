package jsonapi

import (
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// PutJobResponse reports the state that a put has found.
type PutJobResponse struct {
	Found concurrency.JobState `json:"found"`
}

// Job describes the job that has a name. If the name is free, it has only the state.
type Job struct {
	State  concurrency.JobState `json:"state"`
	PushID string               `json:"push_id,omitempty"`
	JobContent
	Attempts *int        `json:"attempts,omitempty"`
	Since    string      `json:"since,omitempty"` // when it was last pushed, taken or given back, in RFC 3339
	Worker   string      `json:"worker,omitempty"`
	Reason   string      `json:"reason,omitempty"`    // why its last attempt has failed
	FailedBy string      `json:"failed_by,omitempty"` // the worker of that attempt
	Next     *JobContent `json:"next,omitempty"`
	// ModRevision changes with the job; see JobCompare.
	ModRevision uint64 `json:"mod_revision,omitempty"`
}

// JobContent is what the producer of a job has set.
type JobContent struct {
	Text        *string `json:"text,omitempty"`         // the value if it is UTF-8
	ValueBase64 string  `json:"value_base64,omitempty"` // otherwise
	Priority    *int    `json:"priority,omitempty"`
	Due         string  `json:"due,omitempty"` // when its delay ends
}

// NewJob converts the description of a job.
func NewJob(info concurrency.JobInfo, form ValueForm) Job {
	if info.State == concurrency.JobNone {
		return Job{State: info.State}
	}
	job := Job{
		State:       info.State,
		PushID:      info.PushID,
		JobContent:  newJobContent(info.Value, info.Priority, info.Due, form),
		Attempts:    &info.Attempts,
		Since:       info.Since.UTC().Format(time.RFC3339),
		Worker:      info.Worker,
		Reason:      info.Reason,
		FailedBy:    info.FailedBy,
		ModRevision: info.ModRevision,
	}
	if next := info.Next; next != nil {
		job.Next = new(newJobContent(next.Value, next.Priority, next.Due, form))
	}
	return job
}

func newJobContent(value []byte, priority int, due time.Time, form ValueForm) JobContent {
	content := JobContent{Priority: &priority}
	content.Text, content.ValueBase64 = form.oneField(value)
	if !due.IsZero() {
		content.Due = due.UTC().Format(time.RFC3339)
	}
	return content
}
