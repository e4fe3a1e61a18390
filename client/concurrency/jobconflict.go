package concurrency

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// FindConflict is [client.Internal.FindConflict] for the compares of a transaction with jobs. If the key is the record of a job, it
// also returns the name of that job.
//
// Experimental: see [client.Internal].
func (t JobTxn) FindConflict(ctx context.Context, c *client.Client) (key, job string, err error) {
	plan, err := JobTxn{Txn: client.Txn{If: t.If}, IfJobs: t.IfJobs}.plan(jobReads{ctx: ctx, client: c})
	if err != nil && !errors.Is(err, errJobChanged) {
		return "", "", err
	}
	if plan.unmet != nil {
		return plan.unmet.namedKeys()[0], plan.unmet.name, nil
	}
	key, err = c.Internal().FindConflict(ctx, t.If)
	return key, "", err
}

// conflictError returns the ErrConflict of a commit whose last attempt has failed after these reads. The key of a job has only a
// hash of its name, so the error also has the name.
func (t JobTxn) conflictError(reads *jobReads) error {
	var guards []client.Compare
	for _, key := range slices.Concat(reads.keys, reads.missing) {
		guards = append(guards, client.IfModRevision(key, client.Equal, reads.entries[key].ModRevision))
	}
	conflict := reads.client.Internal().ConflictOf(reads.ctx, guards)

	ops := slices.Concat(t.ThenJobs, t.ElseJobs)
	for _, compare := range t.IfJobs {
		ops = append(ops, compare.inspect)
	}
	ops = slices.DeleteFunc(ops, func(op JobOp) bool { return op.checkTarget() != nil })
	if conflict.Key == "" && len(ops) == 1 {
		conflict.Key = ops[0].namedKeys()[0]
	}
	for _, op := range ops {
		isCause := len(ops) == 1 || slices.Contains(op.namedKeys(), conflict.Key)
		if isCause && op.name != "" {
			return fmt.Errorf("%w: other clients kept changing the job %q", conflict, op.name)
		}
	}
	return fmt.Errorf("%w: other clients kept changing the jobs", conflict)
}
