package sim

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/shard"
)

// maxVerifyDelay is how long the verification of a data file may take. It allows for several elections.
const maxVerifyDelay = 3 * time.Second

var _ = registerFeatures(
	// The replicas are then compared about twice a minute.
	setting("scrub", 30, func(s *swarm, rng *rand.Rand) {
		s.config.ScrubInterval = shard.MinScrubInterval + durationBelow(rng, time.Second)
	}),
	// Nodes open their files unverified, as if those were large.
	setting("large-files", 40, func(s *swarm, _ *rand.Rand) { s.config.VerifyAtStartBytes = -1 }),
)

// delayVerification makes n1 slow to verify its files. If a majority were, a corrupt replica could rightly serve.
func (s *swarm) delayVerification(node string) {
	if node == "n1" {
		sleepFor(s.disturbers.ctx, rand.N(maxVerifyDelay))
	}
}

// checkOnlyInjectedCorruption fails the run if a replica or a log was corrupt without a fault. Its repair would otherwise hide the bug.
func (s *swarm) checkOnlyInjectedCorruption() {
	for i := range s.config.Nodes {
		node := fmt.Sprint("n", i+1)
		log, err := os.ReadFile(filepath.Join(s.config.Dir, node+".log"))
		s.report(err)

		found := bytes.Count(log, []byte("replica is corrupt and has stopped serving"))
		if injected := s.cluster.countCorruptions(node); found > injected {
			s.report(fmt.Errorf("%s has found %d corrupt replicas, but faults have caused only %d", node, found, injected))
		}
		flipped := slices.ContainsFunc(s.cluster.flippedBits, func(b *flippedBit) bool { return b.node == node })
		for line := range bytes.Lines(log) {
			if !flipped && bytes.Contains(line, []byte("the Raft log is corrupt")) {
				s.report(fmt.Errorf("no fault has hit the log of %s, but it has logged %s", node, line))
			}
		}
		for _, message := range []string{"replicas differ", "a replica differs", "It cannot be repaired", "is inconsistent"} {
			if bytes.Contains(log, []byte(message)) {
				s.report(fmt.Errorf("%s has logged %q", node, message))
			}
		}
	}
}
