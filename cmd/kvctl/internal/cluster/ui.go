package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/server/gateway/web"
)

func newUI(a *cli.App) *cobra.Command {
	port := 0
	cmd := &cobra.Command{
		Use:     "ui",
		Aliases: []string{"dashboard"},
		Short:   "Serve the web dashboard locally",
		Long: "Serve the cluster's web dashboard on localhost until interrupted, and print its URL. The dashboard uses your kvctl\n" +
			"connection settings and permissions. The URL includes a secret that keeps other users on this host from accessing\n" +
			"it.",
		Example: "  kvctl ui\n  kvctl --context prod ui",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if port < 0 || port > 65535 {
				return cli.Usagef("invalid --port %d: must be between 0 and 65535", port)
			}
			a.RunsUntilInterrupted = true
			return serveUI(cmd.Context(), a, port)
		},
	}

	cmd.Flags().IntVar(&port, "port", 0, "local port to listen on (0 picks a free port)")
	return cmd
}

// uiHeaderTimeout bounds how long a browser may take to send the header of a request.
const uiHeaderTimeout = 5 * time.Second

func serveUI(ctx context.Context, a *cli.App, port int) error {
	cfg := web.Config{
		Client: client.Config{Timeout: cli.DefaultTimeout, ConnectTimeout: cli.DefaultTimeout},
		Secret: rand.Text(),
	}
	if err := a.Configure(&cfg.Client); err != nil {
		return err
	}
	pages, err := web.Open(cfg)
	if err != nil {
		return &cli.TargetError{Err: err}
	}
	defer pages.Close()

	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(port)))
	if err != nil {
		return fmt.Errorf("start dashboard listener: %w", err)
	}
	var site secure.Site
	handler := site.RequireLocalHost(site.BlockCrossOrigin(pages), listener.Addr())
	server := &http.Server{Handler: drain.Handler(handler), ReadHeaderTimeout: uiHeaderTimeout}

	// In-flight browser requests are safe to abort, so there is no graceful shutdown.
	stop := context.AfterFunc(ctx, func() { _ = server.Close() })
	defer stop()

	if _, err := fmt.Fprintf(a.Stdout, "http://%s/ui/#secret=%s\n", listener.Addr(), cfg.Secret); err != nil {
		return err
	}
	if err := a.Stdout.Flush(); err != nil {
		return err
	}
	a.PrintHint("open this URL in a browser; press Ctrl-C to stop")

	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
