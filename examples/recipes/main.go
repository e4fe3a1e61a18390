// Recipes runs the recipes of docs/using/recipes.md until it is interrupted. test/e2e/languages/scenario_test.go describes its
// environment and its output.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func main() {
	c, err := client.New(client.Config{
		Endpoints: strings.Split(os.Getenv("KVD_GRPC_ENDPOINTS"), ","),
		Token:     os.Getenv("KVD_TOKEN"),
		TLSDir:    os.Getenv("KVD_CA"),
		Timeout:   45 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}

	visibility := concurrency.Visibility(10 * time.Second)
	a := &app{
		client:    c,
		flows:     newWorkflows(c, os.Getenv("NAME")),
		name:      os.Getenv("NAME"),
		shop:      shop{c, concurrency.NewQueue(c, "timeouts", visibility)},
		ticks:     concurrency.NewQueue(c, "ticks", visibility),
		customers: concurrency.NewQueue(c, "customers", visibility),
		emails:    concurrency.NewQueue(c, "emails", visibility),
	}
	if err := errors.Join(a.run(), c.Close()); err != nil {
		log.Fatal(err)
	}
}

type app struct {
	client                   *client.Client
	name                     string
	shop                     shop
	flows                    *workflows
	ticks, customers, emails *concurrency.Queue
	orders, tasks            int // each is counted by one goroutine
}

func (a *app) run() error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)

	for _, step := range []stepFunc{a.visit, a.request, a.pay, a.buy, a.submitTask, a.flows.startBatch, a.flows.ask, a.flows.specify} {
		group.Go(func() error { return repeat(ctx, step) })
	}
	for _, recipe := range []func() error{
		func() error { return runWorker(ctx, a.client, process) },
		func() error { return a.shop.timeouts.Work(ctx, a.expire) },
		func() error { return runRecurring(ctx, a.client, a.ticks, 1, tick) },
		func() error {
			return runInOrder(ctx, a.client, a.customers, taskSteps{perform: announceTask, record: logTask})
		},
		func() error { return a.flows.runParts(ctx, processItem) },
		func() error { return a.flows.runDeadParts(ctx) },
		func() error { return a.flows.merges.Work(ctx, a.flows.merge) },
		func() error { return runTasks(ctx, a.client, a.flows.tasks, toUpper) },
		func() error { return runReconciler(ctx, a.flows.objects, a.flows.apply) },
		func() error { return sendEmails(ctx, a.client, a.emails, logEmail) },
		func() error { return campaign(ctx, a.client, a.name, a.lead) },
		func() error {
			return follow(ctx, a.client, func(leader client.LockHolder) { fmt.Println("observed", leader.Owner, leader.Token) })
		},
		func() error {
			return watchConfig(ctx, a.client, func(config map[string]string) { fmt.Println("config", config["app/config/version"]) })
		},
	} {
		group.Go(func() error {
			if err := recipe(); !isStopping(ctx) {
				return err
			}
			return nil
		})
	}
	return group.Wait()
}

func isStopping(ctx context.Context) bool { return ctx.Err() != nil }

type stepFunc func(context.Context) (output string, err error)

// repeat does not cancel a step, because the outcome of its write would be unknown.
func repeat(ctx context.Context, step stepFunc) error {
	for !isStopping(ctx) {
		output, err := step(context.WithoutCancel(ctx))
		if err != nil {
			return err
		}
		fmt.Println(output)
		time.Sleep(200 * time.Millisecond)
	}
	return nil
}

func (a *app) visit(ctx context.Context) (string, error) {
	const ttl = 4 * time.Second
	key := "app/sessions/" + a.name
	_, err := loadSession(ctx, a.client, key, ttl)
	if err == nil {
		err = updateSession(ctx, a.client, key, []byte("seen"))
	}
	if errors.Is(err, client.ErrNotFound) {
		err = createSession(ctx, a.client, key, []byte("new"), ttl)
	}
	return "session", err
}

func (a *app) request(ctx context.Context) (string, error) {
	count, err := countRequest(ctx, a.client, "app/rate/shared", 5*time.Second)
	return fmt.Sprint("rate ", count), err
}

func (a *app) pay(ctx context.Context) (string, error) {
	return "transfer", transfer(ctx, a.client, "app/accounts/hot", "app/accounts/"+a.name, 1)
}

func (a *app) lead(ctx context.Context, token uint64) error {
	if _, err := a.client.Put(ctx, "app/reign", fmt.Append(nil, token)); err != nil {
		return err
	}
	fmt.Println("leader", token)
	time.Sleep(300 * time.Millisecond)
	return nil
}

func process(_ context.Context, job string) error {
	if job == "poison" {
		return errors.New("this job always fails")
	}
	if strings.HasPrefix(job, "slow") {
		time.Sleep(12 * time.Second)
	}
	fmt.Println("job", job)
	return nil
}

// buy pays for every second order.
func (a *app) buy(ctx context.Context) (string, error) {
	a.orders++
	order := fmt.Sprint(a.name, a.orders)
	product := []string{"rare", "tea", "tea"}[a.orders%3]
	line := "order " + order + " " + product

	err := a.shop.placeOrder(ctx, order, product, time.Second)
	if errors.Is(err, client.ErrOutOfBounds) {
		return line + " sold-out", nil
	}
	if err != nil || a.orders%2 == 1 {
		return line + " unpaid", err
	}
	if paid, err := a.shop.payOrder(ctx, order); !paid {
		return line + " unpaid", err
	}
	return line + " paid", nil
}

func (a *app) expire(ctx context.Context, job concurrency.Message) error {
	if err := a.shop.expireOrder(ctx, job); err != nil {
		return err
	}
	fmt.Println("expired")
	return nil
}

func tick(tx *client.Tx, due int64) error {
	fmt.Println("tick")
	return tx.Increment(fmt.Sprint("app/ticks/", due), 1)
}

func (a *app) submitTask(ctx context.Context) (string, error) {
	a.tasks++
	return fmt.Sprint("submitted ", a.tasks), submit(ctx, a.client, a.customers, a.name, fmt.Sprint(a.tasks))
}

func announceTask(context.Context, string, string) error {
	_, err := fmt.Println("task")
	return err
}

func logTask(tx *client.Tx, customer, task string) error {
	earlier, err := tx.Get("app/log/" + customer)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	return tx.Put("app/log/"+customer, fmt.Appendf(nil, "%s %s", earlier.Value, task))
}

func logEmail(string) error {
	_, err := fmt.Println("sent")
	return err
}
