//go:build languages

package languages

import (
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client/concurrency"
)

// checkBatches checks that each part has been counted once, also if it has failed, and that exactly the complete batches were merged.
func (s *scenario) checkBatches() {
	stored, merged := s.values("app/batches/"), s.values("app/merged/")
	complete := 0
	for name := range s.programs {
		for _, batch := range s.steps(name, "batch") {
			left := 3
			for item, want := range map[string]string{"a": "A", "bad": "this item is bad", "c": "C"} {
				result, ok := stored["{"+batch+"}/results/"+item]
				if !ok {
					continue
				}
				left--
				if !strings.Contains(result, want) || strings.HasPrefix(result, "failed: ") != (item == "bad") {
					s.t.Errorf("batch %s: got the result %q for %s, want %q", batch, result, item, want)
				}
			}

			if got := stored["{"+batch+"}/left"]; got != strconv.Itoa(left) {
				s.t.Errorf("batch %s: got the counter %q, want %d", batch, got, left)
			}
			if count, ok := merged[batch]; ok && (count != "1" || left > 0) {
				s.t.Errorf("batch %s was merged %s times, with %d parts left", batch, count, left)
			}
			if left == 0 {
				complete++
			}
		}
	}

	depth, err := s.session.Queue("merges").Stats(s.t.Context())
	s.check(err)
	if pending := int(depth.Waiting + depth.Delayed + depth.Taken); len(merged)+pending != complete {
		s.t.Errorf("got %d merges and %d pending ones, want %d in total", len(merged), pending, complete)
	}
}

// checkAnswers checks that each caller has got the result of its own job.
func (s *scenario) checkAnswers() {
	for name := range s.programs {
		for _, line := range s.steps(name, "answered") {
			if id, result, _ := strings.Cut(line, " "); result != strings.ToUpper(id) {
				s.t.Errorf("job %s: got the result %q, want %q", id, result, strings.ToUpper(id))
			}
		}
	}
}

// checkObjects checks that each object matches its spec, or has a job that will apply it.
func (s *scenario) checkObjects() {
	applied := s.values("app/applied/")
	for name, spec := range s.values("app/specs/") {
		state, err := s.session.Queue("objects").JobState(s.t.Context(), name)
		s.check(err)
		if applied[name] != spec && state == concurrency.JobNone {
			s.t.Errorf("object %s: got %q and no job, want the spec %q", name, applied[name], spec)
		}
	}
}
