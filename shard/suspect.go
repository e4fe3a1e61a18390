package shard

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/store"
)

// A replica cannot skip an entry or a checkpoint, so a panic or a contradiction there stops it. But a software fault would do that
// on all replicas, and the file is only suspect. It stays in place, unless a verification finds disk damage.

// suspectError is why a replica with a suspect file has stopped.
type suspectError struct {
	cause  error
	intact bool // the file has passed its verification; only the repairer uses this
}

func (e *suspectError) Error() string { return e.cause.Error() }

// setSuspect keeps a replica closed until the repairer has dealt with it. A crash may forget that, because every start verifies the file.
func (q *quarantine) setSuspect(shard uint32, cause error) {
	q.logger.Error("a replica has stopped; verifying its data file", "shard", shard, "error", cause)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pending[shard] = &suspectError{cause: cause}
}

// suspect returns nil unless a shard's data file is suspect.
func (q *quarantine) suspect(shard uint32) *suspectError {
	suspect, _ := errors.AsType[*suspectError](q.cause(shard))
	return suspect
}

// verifySuspect moves a shard's data file into the quarantine if it is suspect and turns out to be damaged.
func (rp *repairer) verifySuspect(ctx context.Context, shard uint32) error {
	n := rp.node
	suspect := n.quarantine.suspect(shard)
	if suspect == nil || suspect.intact {
		return nil
	}

	err := store.VerifyClosed(ctx, n.dir.storeConfig(shard, n.logger))
	if store.IsCorruption(err) {
		return n.moveFileAside(shard, fmt.Errorf("shard %d: %w", shard, err))
	}
	suspect.intact = err == nil
	return err
}

// retrySuspect lets a replica with an intact file open again, but only once per scrub interval, because the fault may recur.
func (rp *repairer) retrySuspect(shard uint32) error {
	n := rp.node
	if time.Since(rp.reverifiedAt[shard]) < n.cfg.ScrubInterval {
		return errors.New("its checksums are valid, so a bug has probably stopped it: see the node's log, and " + inconsistentManual)
	}
	rp.reverifiedAt[shard] = time.Now()
	n.quarantine.dropPending(shard)
	return nil
}
