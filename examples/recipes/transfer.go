package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/kvd-io/kvd/client"
)

func transfer(ctx context.Context, c *client.Client, source, target string, amount int) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		if err := add(tx, source, -amount); err != nil {
			return err
		}
		return add(tx, target, amount)
	})
	return err
}

func add(tx *client.Tx, key string, delta int) error {
	account, err := tx.Get(key)
	if errors.Is(err, client.ErrNotFound) {
		account.Value = []byte("0")
	} else if err != nil {
		return err
	}

	balance, err := strconv.Atoi(string(account.Value))
	if err != nil {
		return err
	}
	if balance+delta < 0 {
		return fmt.Errorf("%s has insufficient funds", key)
	}
	return tx.Put(key, []byte(strconv.Itoa(balance+delta)))
}
