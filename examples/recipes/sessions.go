package main

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
)

func createSession(ctx context.Context, c *client.Client, key string, data []byte, ttl time.Duration) error {
	_, err := c.Put(ctx, key, data, client.WithTTL(ttl))
	return err
}

// loadSession returns client.ErrNotFound if the session has expired.
func loadSession(ctx context.Context, c *client.Client, key string, ttl time.Duration) ([]byte, error) {
	session, err := c.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	// Each renewal copies the value, so renew only after half the TTL.
	if session.Expiry == nil || session.Expiry.Left() < ttl/2 {
		_, err = c.SetTTL(ctx, key, ttl)
	}
	return session.Value, err
}

// updateSession returns client.ErrNotFound if the session has expired. A plain put would recreate it without a TTL.
func updateSession(ctx context.Context, c *client.Client, key string, data []byte) error {
	res, err := c.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfExists(key)},
		Then: []client.Op{client.OpPut(key, data, client.KeepTTL())},
	})
	if err == nil && !res.Succeeded {
		return client.ErrNotFound
	}
	return err
}
