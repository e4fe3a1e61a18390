package main

import (
	"log/slog"
	"net/http"
	"sync"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/gateway/web"
)

// webServers serve the HTTP API and the dashboard, on the HTTP ports of all nodes in this process.
type webServers struct {
	mu  sync.Mutex // guards all
	all []*web.Server
}

// addToConfigs sets the configurations so that each node creates its web server when it starts.
func (w *webServers) addToConfigs(configs []server.Config) {
	for i := range configs {
		logger := configs[i].Logger
		configs[i].Web = func(node *server.Node) http.Handler { return w.newServer(node, logger) }
	}
}

// newServer returns the server for a node that is being opened.
func (w *webServers) newServer(node *server.Node, logger *slog.Logger) http.Handler {
	cfg := web.Config{Node: node, Budget: node.Memory(), ServeUnprotectedKeys: node.ServesKeys()}
	cfg.Client.Endpoints, cfg.Client.Logger = node.ClientAddrs(), logger
	s, err := web.Open(cfg)
	if err != nil { // the configuration was validated before, so this is a bug
		logger.Error("failed to start the HTTP API and dashboard", "error", err)
		return http.NotFoundHandler()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.all = append(w.all, s)
	return s
}

// close closes all servers, which ends their open streams, so that the ports can close.
func (w *webServers) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.all {
		s.Close()
	}
	w.all = nil
}
