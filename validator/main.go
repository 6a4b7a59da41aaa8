// Command swarmp2p-validator runs one site's node of a chain, with CometBFT for consensus and go-ethereum for execution.
// swarmp2p starts and supervises it. See README.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/cometbft/cometbft/config"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/log"
)

const (
	version = "0.7.0"
	// protocol changes with anything on which nodes must agree, and with the interface to the supervisor.
	protocol = 2

	exitRestart     = 75 // EX_TEMPFAIL
	shutdownTimeout = 4 * time.Second
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

// check ends the node after a local failure. It must never see an error that another node can cause.
func check(err error) {
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, "Error:", err)
	if errors.Is(err, errRestart) {
		os.Exit(exitRestart)
	}
	os.Exit(1)
}

func main() {
	var g genesis
	var account common.Address
	flags := flag.NewFlagSet("swarmp2p-validator version|key|run", flag.ExitOnError)
	home := flags.String("home", "", "key, run: the node's `directory`")
	rpcPort := flags.Int("rpc", 0, "run: the loopback `port` for JSON-RPC")
	p2pPort := flags.Int("p2p", 0, "run: the loopback `port` for other nodes")
	flags.TextVar(&account, "site", account, "run: this site's `account`")
	flags.TextVar(&g.founder, "founder", g.founder, "run: the `account` of the chain's founder")
	flags.TextVar(&g.key, "founder-key", g.key, "run: the `key` with which the founder began the chain")
	check(flags.Parse(os.Args[min(2, len(os.Args)):]))
	switch command := append(os.Args, "")[1]; {
	case command == "version":
		fmt.Printf("{\"version\": %q, \"protocol\": %d}\n", version, protocol)
	case command == "key" && *home != "":
		fmt.Println(openSigner(cometConfig(*home, 0)).publicKey())
	case command == "run" && *home != "" && g.key != common.Hash{}:
		run(cometConfig(*home, *p2pPort), g, account, *rpcPort)
	default:
		flags.Usage()
		os.Exit(2)
	}
}

// run follows the instructions on standard input until it closes, so that the node never outlives its supervisor.
func run(cfg *config.Config, g genesis, account common.Address, rpcPort int) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	instructions := make(chan instruction)
	go readInstructions(instructions, stop)
	context.AfterFunc(ctx, func() { // Both engines recover from a crash, so a slow shutdown is cut short.
		time.Sleep(shutdownTimeout)
		os.Exit(0)
	})
	debug.SetGCPercent(50)
	log.SetDefault(log.NewLogger(log.NewTerminalHandlerWithLevel(os.Stderr, log.LevelWarn, false)))
	stack, backend := newEthereum(cfg.DBDir(), g, rpcPort)
	defer stack.Close()
	n := newNode(cfg, g, account, backend)
	stack.RegisterAPIs(n.apis())
	check(stack.Start()) // Only after the replay, so that clients never see the chain go back.
	for {
		select {
		case in := <-instructions:
			check(n.follow(ctx, in))
		case <-ctx.Done():
			if n.isStarted.Load() {
				check(n.comet.Stop())
			}
			return
		}
	}
}

func readInstructions(instructions chan<- instruction, done func()) {
	defer done()
	for decoder := json.NewDecoder(os.Stdin); decoder.More(); {
		var in instruction
		check(decoder.Decode(&in))
		instructions <- in
	}
}
