package apis

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

const cachePollInterval = 100 * time.Millisecond

// cachedKeys is a keyStore that reads from a client.Cache. It relies on Sync if the cache belongs to the writer, and
// otherwise on Staleness.
type cachedKeys struct {
	writer, reader *client.Client
	cache          *client.Cache
	prefix         string
}

func playCache(ctx context.Context, r *round) (err error) {
	c := cachedKeys{writer: r.Clients[0], reader: r.Clients[r.rng.IntN(2)], prefix: r.keyPrefix()}
	c.cache, err = fetch(ctx, r, "load", func(ctx context.Context) (*client.Cache, error) { return c.reader.NewCache(ctx, c.prefix) })
	if err != nil {
		return err
	}
	defer c.cache.Close()
	return playKeys(ctx, r, c)
}

func (c cachedKeys) contents() (s snapshot, err error) {
	for kv := range c.cache.Range("") {
		err = worstError(err, s.set(c.prefix, kv.Key, string(kv.Value), kv.ModRevision))
	}
	return s, err
}

func (c cachedKeys) read(ctx context.Context) (snapshot, error) {
	if c.reader == c.writer {
		if err := c.cache.Sync(ctx); err != nil {
			return snapshot{}, err
		}
		return c.contents()
	}

	for began := time.Now(); time.Since(began) <= c.cache.Staleness(); {
		if err := notify.Pause(ctx, cachePollInterval); err != nil {
			return snapshot{}, err
		}
	}
	return c.contents()
}

func (c cachedKeys) apply(ctx context.Context, w keyWrite) error {
	var txn client.Txn
	for _, i := range w.keys {
		if key := fmt.Sprint(c.prefix, i); w.value == "" {
			txn.Then = append(txn.Then, client.OpDelete(key))
		} else {
			txn.Then = append(txn.Then, client.OpPut(key, []byte(w.value)))
		}
	}
	if w.conditional {
		txn.If = []client.Compare{client.IfModRevision(fmt.Sprint(c.prefix, w.keys[0]), client.Equal, w.expectedRevision)}
	}

	res, err := c.writer.Txn(ctx, txn)
	if err == nil && !res.Succeeded {
		return errConflict
	}
	return err
}

func (c cachedKeys) nextChange(ctx context.Context, since snapshot) (snapshot, error) {
	for {
		if got, err := c.contents(); err != nil || got.values != since.values {
			return got, err
		}
		if err := notify.Pause(ctx, cachePollInterval); err != nil {
			return since, err
		}
	}
}
