package backup

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// txnBatch commits independent transactions concurrently, so that they share round trips and log entries.
type txnBatch struct {
	app    *cli.App
	client *client.Client
	onElse func(client.Txn) // is told of each transaction whose conditions did not hold; may be nil

	txns  []client.Txn
	bytes int
}

// add adds a transaction of about size bytes, and commits the batch first if it is full.
func (b *txnBatch) add(ctx context.Context, txn client.Txn, size int) error {
	if len(b.txns) >= maxBatchKeys || b.bytes >= maxBatchBytes {
		if err := b.flush(ctx); err != nil {
			return err
		}
	}
	b.txns = append(b.txns, txn)
	b.bytes += size
	return nil
}

// extendLast adds conditions and operations to the transaction that was added last, which add has not committed yet.
func (b *txnBatch) extendLast(txn client.Txn) {
	last := &b.txns[len(b.txns)-1]
	last.If = append(last.If, txn.If...)
	last.Then = append(last.Then, txn.Then...)
}

func (b *txnBatch) flush(ctx context.Context) error {
	txns := b.txns
	b.txns, b.bytes = nil, 0

	var commits errgroup.Group
	succeeded := make([]bool, len(txns))
	for i, txn := range txns {
		commits.Go(func() error {
			res, err := b.client.Txn(ctx, txn)
			succeeded[i] = res.Succeeded
			return err
		})
	}
	if err := awaitWrites(ctx, b.app, b.client, &commits); err != nil {
		return err
	}

	for i, txn := range txns {
		if !succeeded[i] && b.onElse != nil {
			b.onElse(txn)
		}
	}
	return nil
}
