//go:build languages

package languages

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// These steps steer the queue "jobs", of whose workers half are too old to know puts, pauses and cancels of running jobs.

// startSlowJob puts a job that outlasts its visibility timeout, and returns once a worker has it.
func (s *scenario) startSlowJob(job string) {
	_, err := s.queue.PutJob(s.t.Context(), job, []byte(job))
	s.check(err)
	s.eventually(func() error {
		if state, err := s.queue.JobState(s.t.Context(), job); state != concurrency.JobTaken {
			return fmt.Errorf("job %s is %s (%w), want it taken", job, state, err)
		}
		return nil
	})
}

// putWhileRunning changes a job twice while it runs. It must finish, and run again with the last value.
func (s *scenario) putWhileRunning() {
	job := s.newJob("slow")
	s.startSlowJob(job)
	replaced := "replaced-" + job
	_, err := s.queue.PutJob(s.t.Context(), job, []byte(replaced), concurrency.PushDelay(time.Hour))
	s.check(err)
	_, err = s.queue.PutJob(s.t.Context(), job, []byte(s.newJob("last")))
	s.check(err)
	s.removed = append(s.removed, replaced)
}

// cancelWhileRunning cancels a job that a worker has, whose result must then not commit.
func (s *scenario) cancelWhileRunning() {
	job := fmt.Sprint("slow-canceled", len(s.removed))
	s.startSlowJob(job)
	found, err := s.queue.CancelJob(s.t.Context(), job, concurrency.CancelRunning())
	s.check(err)
	if found != concurrency.JobNone {
		s.removed = append(s.removed, job)
	}
}

// pauseQueue checks that no worker takes a job during a pause.
func (s *scenario) pauseQueue() {
	s.check(s.queue.Pause(s.t.Context()))
	workers := len(s.programs) + len(s.shells)
	for range workers {
		s.push("paused")
	}
	time.Sleep(3 * time.Second)

	depth, err := s.queue.Depth(s.t.Context())
	s.check(err)
	if depth.Waiting < uint64(workers) {
		s.t.Errorf("got the messages %+v during a pause, want at least %d waiting", depth, workers)
	}
	s.check(s.queue.Resume(s.t.Context()))
}

// checkRemoved checks that no replaced or canceled job was counted.
func (s *scenario) checkRemoved() {
	counted := s.values("app/done/")
	for _, job := range s.removed {
		if counted[job] != "" {
			s.t.Errorf("job %s was counted, although it was replaced or canceled", job)
		}
	}
}
