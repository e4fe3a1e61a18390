// Bank transfers money between two accounts in one serializable transaction, even if they are on different shards.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/kvd-io/kvd/client"
)

// openingBalance is the balance of an account that has never been used.
const openingBalance = 100

var errInsufficientFunds = errors.New("insufficient funds")

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	from := flag.String("from", "alice", "account to debit")
	to := flag.String("to", "bob", "account to credit")
	amount := flag.Int("amount", 10, "amount to transfer")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Stdout, *endpoint, *from, *to, *amount); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, out io.Writer, endpoint, from, to string, amount int) error {
	if amount <= 0 {
		return fmt.Errorf("invalid amount %d: must be positive", amount)
	}
	if from == to {
		return errors.New("-from and -to must be different accounts")
	}
	c, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()

	// Transact reruns the function after a conflict, so side effects such as printing belong outside it.
	var fromBalance, toBalance int
	_, err = c.Transact(ctx, func(tx *client.Tx) (err error) {
		fromBalance, err = addToBalance(tx, from, -amount)
		if err != nil {
			return err
		}
		toBalance, err = addToBalance(tx, to, amount)
		return err
	})
	if err != nil {
		// After ErrOutcomeUnknown the transfer may have committed. Use OutcomeUnknownError.Settle before retrying it.
		return err
	}
	fmt.Fprintf(out, "%s: %d, %s: %d\n", from, fromBalance, to, toBalance)
	return nil
}

// addToBalance changes the balance of an account and returns the result.
func addToBalance(tx *client.Tx, account string, delta int) (int, error) {
	balance, err := readBalance(tx, account)
	if err != nil {
		return 0, fmt.Errorf("read balance of %s: %w", account, err)
	}
	if balance+delta < 0 {
		return 0, fmt.Errorf("%w: %s has %d", errInsufficientFunds, account, balance)
	}
	balance += delta
	return balance, tx.Put(accountKey(account), []byte(strconv.Itoa(balance)))
}

func readBalance(tx *client.Tx, account string) (int, error) {
	kv, err := tx.Get(accountKey(account))
	if errors.Is(err, client.ErrNotFound) {
		return openingBalance, nil
	}
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(string(kv.Value))
}

// accountKey has no {tag}, so accounts are spread across all shards.
func accountKey(account string) string { return "bank/" + account }
