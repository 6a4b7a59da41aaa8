package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"time"

	"github.com/cometbft/cometbft/config"
	"github.com/cometbft/cometbft/consensus"
	cmtlog "github.com/cometbft/cometbft/libs/log"
	cmtnode "github.com/cometbft/cometbft/node"
	cmtp2p "github.com/cometbft/cometbft/p2p"
	"github.com/cometbft/cometbft/proxy"
	"github.com/cometbft/cometbft/store"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/rawdb"
	"github.com/ethereum/go-ethereum/eth"
	"github.com/ethereum/go-ethereum/eth/ethconfig"
	ethnode "github.com/ethereum/go-ethereum/node"
	"github.com/ethereum/go-ethereum/p2p"
	"github.com/ethereum/go-ethereum/rpc"
)

// newEthereum opens go-ethereum without its network. It locks the directory against a second node.
func newEthereum(directory string, g genesis, rpcPort int) (*ethnode.Node, *eth.Ethereum) {
	stack := must(ethnode.New(&ethnode.Config{
		Name: "ethereum", DataDir: directory,
		HTTPHost: "127.0.0.1", HTTPPort: rpcPort, HTTPModules: []string{"eth", "net", "web3", "swarm"},
		HTTPVirtualHosts: []string{"localhost"}, HTTPTimeouts: rpc.DefaultHTTPTimeouts,
		BatchRequestLimit: 1000, BatchResponseMaxSize: 25_000_000,
		P2P: p2p.Config{NoDiscovery: true, NoDial: true}, // No port, no peers and no NAT probing.
	}))
	cfg := ethconfig.Defaults
	cfg.Genesis = g.ethereum()
	// Write every state to disk, and keep all history. A crash then loses almost nothing, and audits can read it all.
	cfg.SyncMode, cfg.StateScheme, cfg.NoPruning = ethconfig.FullSync, rawdb.HashScheme, true
	cfg.TransactionHistory, cfg.LogNoHistory = 0, true
	cfg.DatabaseCache, cfg.TrieCleanCache, cfg.TrieDirtyCache, cfg.SnapshotCache = 16, 16, 0, 0
	cfg.TxPool.NoLocals, cfg.BlobPool.Datadir, cfg.Miner.GasCeil = true, "", gasLimit
	return stack, must(eth.New(stack, &cfg))
}

func cometConfig(home string, p2pPort int) *config.Config {
	cfg := config.DefaultConfig().SetRoot(home)
	cfg.Moniker, cfg.RPC.ListenAddress, cfg.TxIndex.Indexer = "node", "", "null"
	cfg.FilterPeers, cfg.Storage.DiscardABCIResponses = true, true
	cfg.Mempool.Size, cfg.Mempool.MaxTxBytes = 64*maxWaitingPerSite, maxTransactionBytes+1024
	network, timing := cfg.P2P, cfg.Consensus
	network.ListenAddress, network.MaxNumInboundPeers = fmt.Sprintf("tcp://127.0.0.1:%d", p2pPort), 1024
	network.PexReactor, network.AllowDuplicateIP, network.AddrBookStrict = false, true, false
	timing.CreateEmptyBlocks, timing.TimeoutCommit = false, 0
	timing.TimeoutPropose = 2 * time.Second
	timing.TimeoutPrevote, timing.TimeoutPrecommit = 300*time.Millisecond, 300*time.Millisecond
	timing.PeerGossipSleepDuration = 25 * time.Millisecond
	// Contracts never see CometBFT's block time. With this check, a node with a slow clock would crash on a decided block.
	timing.BlockTimeTolerance = 0
	return cfg
}

// newNode creates CometBFT's node, which replays the blocks that go-ethereum lacks, but does not start it.
func newNode(cfg *config.Config, g genesis, account common.Address, backend *eth.Ethereum) *node {
	signer := openSigner(cfg)
	nodeKey := must(cmtp2p.LoadOrGenNodeKey(cfg.NodeKeyFile()))
	n := &node{
		app:      newApp(backend, storedDebts(cfg, backend.BlockChain().CurrentBlock().Number.Int64())),
		signer:   signer,
		witness:  witness{latest: map[string]*types.Vote{}, signedTwice: map[string]int64{}},
		account:  account,
		identity: identity(nodeKey, account),
	}
	n.comet = must(cmtnode.NewNode(
		cfg, n.signer.forComet(), nodeKey, proxy.NewConnSyncLocalClientCreator(n.app), g.comet,
		config.DefaultDBProvider, cmtnode.DefaultMetricsProvider(cfg.Instrumentation),
		cmtlog.NewFilter(cmtlog.NewTMLogger(cmtlog.NewSyncWriter(os.Stderr)), cmtlog.AllowError()),
	))
	n.consensus = must(n.comet.ConfigureRPC()).ConsensusState.(*consensus.State)
	n.skipAbsentProposers()
	setHandshakeTimeout(n.comet, cfg.P2P.HandshakeTimeout)
	n.app.seenHeight = n.app.tip.Load().header.Number.Int64() + 1
	markEndOfHeight(cfg, n.app.seenHeight-1)
	n.witness.update(n.comet.BlockStore(), n.consensus.GetRoundState())
	return n
}

// setHandshakeTimeout applies a setting that CometBFT ignores and has no setter for. Its fixed 3 s would have to cover the
// opening of a tunnel, so a busy or distant site would never connect.
func setHandshakeTimeout(comet *cmtnode.Node, limit time.Duration) {
	transport := reflect.ValueOf(comet).Elem().FieldByName("transport")
	field := reflect.Indirect(transport.Elem()).FieldByName("handshakeTimeout")
	reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem().Set(reflect.ValueOf(limit))
}

// markEndOfHeight completes CometBFT's log after a crash between storing a block and logging that. Without the mark, it
// would not replay the next height after a second crash, and would lose votes that it must not sign again.
func markEndOfHeight(cfg *config.Config, height int64) {
	isMarked := false
	withLog(cfg, func(wal *consensus.BaseWAL) {
		reader, found, err := wal.SearchForEndHeight(height, &consensus.WALSearchOptions{IgnoreDataCorruptionErrors: true})
		if isMarked = must(found, err); isMarked {
			check(reader.Close())
		}
	})
	if !isMarked { // Nothing in the old log can be replayed, and a torn record at its end would swallow the mark.
		check(os.RemoveAll(filepath.Dir(cfg.Consensus.WalFile())))
		withLog(cfg, func(wal *consensus.BaseWAL) { check(wal.WriteSync(consensus.EndHeightMessage{Height: height})) })
	}
}

func withLog(cfg *config.Config, use func(*consensus.BaseWAL)) {
	wal := must(consensus.NewWAL(cfg.Consensus.WalFile()))
	check(wal.Start())
	use(wal)
	check(wal.Stop())
	wal.Wait()
}

func storedDebts(cfg *config.Config, height int64) []debt {
	if height == 0 {
		return nil
	}
	blocks := store.NewBlockStore(must(config.DefaultDBProvider(&config.DBContext{ID: "blockstore", Config: cfg})))
	defer blocks.Close()
	block := blocks.LoadBlock(height)
	if block == nil {
		check(errors.New("the node's databases do not match. Delete its directory data/ to download the chain again"))
	}
	return must(decodeProposal(block.Txs.ToSliceOfBytes())).Debts
}
