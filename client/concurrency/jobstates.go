package concurrency

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// onlyReadsStates reports whether the transaction consists of JobStateOp alone.
func (t JobTxn) onlyReadsStates() bool {
	others := len(t.If) + len(t.Then) + len(t.Else) + len(t.Fences) + len(t.IfJobs) + len(t.ElseJobs)
	isOtherOp := func(op JobOp) bool { return op.action != inspectJob }
	return others == 0 && t.Latch == "" && len(t.ThenJobs) > 0 && !slices.ContainsFunc(t.ThenJobs, isOtherOp)
}

// readStates executes such a transaction without a commit. The retry of a transaction over HTTP reads its jobs while it has latched
// them, so guards would wait until its own latch has expired.
func (t JobTxn) readStates(ctx context.Context, c *client.Client) (JobTxnResult, error) {
	jobs := make([]JobResult, len(t.ThenJobs))
	revision, err := c.Transact(ctx, func(tx *client.Tx) error {
		err := Prefetch(tx, t.ThenJobs...)
		for i := 0; err == nil && i < len(jobs); i++ {
			jobs[i], err = t.ThenJobs[i].applyTx(tx)
		}
		return err
	})
	if err != nil {
		return JobTxnResult{}, err
	}
	return JobTxnResult{TxnResult: client.TxnResult{Succeeded: true, Revision: revision}, Jobs: jobs}, nil
}
