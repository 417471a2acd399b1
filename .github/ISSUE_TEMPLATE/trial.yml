name: Result of a trial / 试运行结果
description: You have run the trial, the doctor or a rollout against a real DolphinDB. A success helps as much as a failure.
title: "Trial: "
body:
  - type: markdown
    attributes:
      value: |
        English or Chinese is fine. This issue is public: read each file before you attach it, and never attach a licence.
        可以使用中文。此问题是公开的：上传文件前请先通读，切勿上传许可证。
  - type: input
    id: grayfin
    attributes:
      label: Output of `grayfin --version`
    validations:
      required: true
  - type: input
    id: packages
    attributes:
      label: DolphinDB packages, old and new / 新旧安装包
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: Operating system and processor / 操作系统和处理器
  - type: textarea
    id: result
    attributes:
      label: The command, and how it ended / 命令及其结果
    validations:
      required: true
  - type: textarea
    id: replication
    attributes:
      label: If you replicate, does `lastFinishedTaskId` lag on a master without writes? / 如使用集群间复制，主集群无写入时该值是否滞后？
      description: >-
        Wait until the master has had no writes for two minutes, and the standby has no open task. On the master's leading
        controller, read `lastFinishedTaskId` of `getRecentSlaveReplicationInfo()` and the highest `taskId` of
        `getMasterReplicationStatus()`. Give both numbers and the DolphinDB version.
  - type: textarea
    id: files
    attributes:
      label: Files / 文件
      description: Attach `grayfin-trial.json`, or the file of `grayfin-agent doctor --report`.
