package client

import (
	"fmt"
	"sync/atomic"
)

// txCalls tracks the running calls of a Tx. A goroutine that outlives the transaction's function must neither change the Tx
// during its commit, nor see its own half of the work left out of it.
type txCalls struct {
	state atomic.Int32 // the number of running calls, plus txClosed
}

// txClosed is set once the function has returned.
const txClosed = 1 << 30

// begin starts a call, which the caller must end. It fails if the function has returned.
func (c *txCalls) begin() error {
	if state := c.state.Add(1); state&txClosed != 0 {
		c.end()
		return &explainedError{Kind: ErrInvalid, Message: "the transaction function has already returned"}
	}
	return nil
}

func (c *txCalls) end() { c.state.Add(-1) }

// close rejects further calls, and reports whether one is still running.
func (c *txCalls) close() (pending bool) { return c.state.Or(txClosed)&^txClosed != 0 }

// pendingCallError returns the error of a transaction whose function has returned fnErr during a call. It does not wrap fnErr,
// which may result from stale reads.
func pendingCallError(fnErr error) error {
	message := "the transaction function returned while a call on its Tx was still running, so nothing was written: " +
		"wait for its goroutines, and finish or stop its iterators"
	if fnErr != nil {
		message += fmt.Sprintf(" (it returned: %v)", fnErr)
	}
	return &Error{Op: "transact", Err: &explainedError{Kind: ErrInvalid, Message: message}}
}
